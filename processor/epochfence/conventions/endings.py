"""How clients say why a call ended: without an effect, by forward recovery, with a failed undo, or closed by an OK.

The processor knows only outcomes such as FAILURE and OK. But each decision repeats its event's id, so clients put the
reason there, as `CODE/NONCE DETAIL` (wire/event_ids.py). Each section below begins with its markers.
"""

import json
from collections.abc import Mapping
from enum import Enum, StrEnum, auto
from typing import NamedTuple

from epochfence.conventions.encrypted import describe_unreadable, parse_header
from epochfence.conventions.relations import CONVERSATION_LABEL, FORWARD_RECOVERY_LABEL, KEY_LABEL
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import BY_HAND_EPOCH_PREFIX, ToolCall
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Cause, CommittedBy
from epochfence.wire.event_ids import (
    EventReason,
    ReasonCode,
    keeps_effect,
    parse_event_reason,
)

# ---- no effect -------------------------------------------------------------------------------------------------------
# The payload of a FAILURE is a JSON object in which a `Fence` records why the tool had no effect.

NOT_STARTED_PAYLOAD = b'{"not_started":true}'
DUPLICATE_OF_FIELD = "same_as"
"""Holds the id of an earlier identical call. This call only waited for that call's result."""


class NoEffectKind(Enum):
    NOT_STARTED = auto()
    INPUT_REQUIRED = auto()
    """The tool stopped to ask for input. Its next run reuses the nested calls made so far."""
    DUPLICATE = auto()
    REFUSED = auto()


class NoEffectReason(NamedTuple):
    kind: NoEffectKind
    text: str = ""
    """For DUPLICATE, the earlier call's id. For REFUSED, `ErrorClass: message`, or an unrecognised payload as it is."""


def parse_no_effect_reason(payload: bytes | None) -> NoEffectReason:
    """Parse a FAILURE payload. Never raises, since other clients may write arbitrary bytes."""
    if (header := parse_header(payload)) is not None:
        kind = NoEffectKind.__members__.get(header.kind, NoEffectKind.REFUSED)
        return NoEffectReason(kind, describe_unreadable(payload) or "")
    text = (payload or b"").decode(errors="replace")
    try:
        fields = json.loads(text)
    except (ValueError, RecursionError):
        fields = None
    match fields:
        case {"not_started": _}:
            return NoEffectReason(NoEffectKind.NOT_STARTED)
        case {"asks": _}:
            return NoEffectReason(NoEffectKind.INPUT_REQUIRED)
        case {"same_as": str(call_id)}:
            return NoEffectReason(NoEffectKind.DUPLICATE, call_id)
        case {"error": error, "message": message}:
            return NoEffectReason(NoEffectKind.REFUSED, ": ".join(filter(None, (str(error), str(message)))))
    return NoEffectReason(NoEffectKind.REFUSED, text)


# ---- forward recovery ------------------------------------------------------------------------------------------------
# A call is *in doubt* when it has no result but may have had an effect, like an email whose request timed out. With
# forward recovery (stored as "finish"), the agent obtains the result instead of undoing the call:
#
#     step                              CODE                DETAIL
#     1. the call opens                 (any)               finish
#     2. a lookup recovers its result   finished            lookup
#     3. the agent keeps the effect     kept by the fence   42
#
# If the caller is still waiting, step 2 closes the call. Otherwise the call has been aborted, and the processor rejects
# the result and asks for an undo, here in decision 42. The agent runs none, and replies with step 3 instead.
# Recovery continues until it succeeds, the call is cancelled, or an undo is reported as failed.

FORWARD_RECOVERY_DETAIL = "finish"
RECOVERED_EXECUTION_ID = "finishing"
"""Shared by all successes and reports, so that the processor treats a second one as a duplicate."""
_RECOVERY_ENABLED_SUFFIX = f" {FORWARD_RECOVERY_DETAIL}"


class UndoAvailability(StrEnum):
    """The value of `FORWARD_RECOVERY_LABEL`, a label on the event that opens the call."""

    UNDO = "undo"
    NO_UNDO = "no undo"


def uses_forward_recovery(labels: Mapping[str, str]) -> bool:
    return FORWARD_RECOVERY_LABEL in labels


def opens_with_forward_recovery(open_decision: Decision) -> bool:
    """Read the marker of step 1, which is needed because decisions do not repeat labels."""
    return open_decision.input.event_id.endswith(_RECOVERY_ENABLED_SUFFIX)


def format_kept_reason(result_seq: int) -> str:
    """Build the marker of step 3. `result_seq` is the sequence number of the decision that holds the result."""
    return f"{ReasonCode.KEPT_BY_FENCE}\n{result_seq}"


def parse_kept_result_seq(undo_reply: Decision) -> int | None:
    """Return the `result_seq` of step 3, or None if the reply has no such marker."""
    code, detail = parse_event_reason(undo_reply.input.event_id)
    if code != ReasonCode.KEPT_BY_FENCE or not (detail.isascii() and detail.isdigit()):
        return None
    return int(detail)


# ---- failed undos ----------------------------------------------------------------------------------------------------
# A `Fence` records a missing undo in two places: in the ToolCall (through `max_epochs` or the `~finish` label), and in
# the reason code of the failed compensation.

EPOCHS_WITHOUT_UNDO = 2
"""The `max_epochs` of a tool without an undo. The call escalates after its first compensation fails."""
_LANDS_UNTIL = "may land until "

# Releases up to 0.3.0 had no reason codes for these two cases, so their messages must be matched.
_LEGACY_NO_UNDO_PAYLOADS = (b"no undo", b"no tool undoes it: a person must look")
_LEGACY_NESTED_NO_UNDO_SUFFIX = "was not undone: no undo"


class UndoFailure(Enum):
    """Why a compensation did not succeed."""

    PASSING = auto()
    """A transient failure: a retry may succeed."""
    REFUSED = auto()
    """Retrying is useless until an operator intervenes."""
    INNER_NO_UNDO = auto()
    """Like REFUSED, but the remaining effect belongs to a nested call that has no undo."""
    NO_UNDO = auto()
    """The tool has no undo."""
    STATE_CHANGED = auto()
    """Like REFUSED, but an operator can force the undo."""


def has_no_undo(fenced_call: ToolCall) -> bool:
    """Return whether the tool has no undo. Only meaningful if `is_from_agent_library` is true."""
    return (
        fenced_call.max_epochs == EPOCHS_WITHOUT_UNDO
        or fenced_call.labels.get(FORWARD_RECOVERY_LABEL) == UndoAvailability.NO_UNDO
    )


def is_from_agent_library(call: ToolCall) -> bool:
    """Return whether a `Fence` opened the call. For other clients, `max_epochs` implies nothing about the undo."""
    return call.runner == call.source and (CONVERSATION_LABEL in call.labels or KEY_LABEL in call.labels)


def format_no_undo_reason(lands_until_ms: int) -> str:
    """Say until when a request of the call can still take effect, which only its own agent can work out."""
    return f"{ReasonCode.NO_UNDO}\n{_LANDS_UNTIL}{lands_until_ms}" if lands_until_ms else ReasonCode.NO_UNDO


def parse_lands_until_ms(decision: Decision) -> int:
    """Return that time, on the log's clock, or 0 if the decision's event states none."""
    code, detail = parse_event_reason(decision.input.event_id)
    digits = detail.removeprefix(_LANDS_UNTIL)
    return int(digits) if code == ReasonCode.NO_UNDO and digits.isascii() and digits.isdigit() else 0


def classify_undo_failure(reason: EventReason, payload: bytes | None = None) -> UndoFailure:
    """Classify a failed compensation. Pass the event's `payload`, if available, to recognise legacy events."""
    if reason.code == ReasonCode.NO_UNDO or payload in _LEGACY_NO_UNDO_PAYLOADS:
        return UndoFailure.NO_UNDO
    if reason.code == ReasonCode.NESTED_NO_UNDO:
        return UndoFailure.INNER_NO_UNDO
    if reason.code == ReasonCode.STATE_CHANGED:
        return UndoFailure.STATE_CHANGED
    if reason.code != ReasonCode.REFUSED:
        return UndoFailure.PASSING
    return UndoFailure.INNER_NO_UNDO if reason.detail.endswith(_LEGACY_NESTED_NO_UNDO_SUFFIX) else UndoFailure.REFUSED


# ---- who closed the call ---------------------------------------------------------------------------------------------
# A decision's `kept` says whether the effect stays. Who closed the call shows in the OK's execution_id and reason code:
#
#     execution_id   reason code         meaning
#     kept           kept                an operator chose to keep the effect
#     kept           kept by the fence   a `Fence` accepted a late success
#     kept           effect unknown      the MCP proxy closed the call after a plain error
#     any other      undone by hand      an operator removed the effect by hand
#     any other      any other           the undo function succeeded
#
# A `CallRecord` stores only a digest of the execution_id, so it shows that an effect was kept, but not by whom.


class Closer(StrEnum):
    """Who sent an OK, as claimed by the sender. `PERSON` is an operator, and `FENCE` is the agent."""

    UNDO = "undo"
    PERSON = "person"
    FENCE = "fence"


class Resolution(NamedTuple):
    """How a call was closed. `operator_name` and `note` are empty unless an operator supplied them."""

    closed_by: Closer
    is_effect_kept: bool
    operator_name: str = ""
    note: str = ""


def format_operator_note(operator_name: str, note: str) -> str:
    """Return `NAME: NOTE`, the detail text in the event id of an operator's OK."""
    return f"{operator_name.replace(': ', ' ')}: {note}".removesuffix(": ")


def parse_resolution(ok_decision: Decision) -> Resolution:
    code, detail = parse_event_reason(ok_decision.input.event_id)
    operator_name, _, note = detail.partition(": ")
    if not keeps_effect(ok_decision):
        if code == ReasonCode.UNDONE_BY_HAND:
            return Resolution(Closer.PERSON, is_effect_kept=False, operator_name=operator_name, note=note)
        return Resolution(Closer.UNDO, is_effect_kept=False)
    if code in (ReasonCode.KEPT_BY_FENCE, ReasonCode.EFFECT_UNKNOWN):
        return Resolution(Closer.FENCE, is_effect_kept=True)
    if code == ReasonCode.KEPT:
        return Resolution(Closer.PERSON, is_effect_kept=True, operator_name=operator_name, note=note)
    return Resolution(Closer.PERSON, is_effect_kept=True)


def leaves_effect_unknown(ok_decision: Decision) -> bool:
    return parse_event_reason(ok_decision.input.event_id).code == ReasonCode.EFFECT_UNKNOWN


def is_sent_by_operator(ok_decision: Decision) -> bool:
    """Return whether an operator sent the OK, regardless of whether it was accepted."""
    return parse_event_reason(ok_decision.input.event_id).code in (ReasonCode.UNDONE_BY_HAND, ReasonCode.KEPT)


def prepares_manual_resolution(decision: Decision) -> bool:
    """Return whether the event is a Timeout sent only to start an epoch for an operator's OK."""
    return decision.input.event_id.startswith(BY_HAND_EPOCH_PREFIX)


def forces_undo(decision: Decision) -> bool:
    """Return whether the event is an operator's request for an undo that may overwrite a later edit."""
    return decision.cause is Cause.OPERATOR and parse_event_reason(decision.input.event_id).code == ReasonCode.FORCED


def was_closed_without_undo(record: CallRecord) -> bool:
    """Whether an OK closed the call before any undo was sent. Before rules 4, its record does not show a keep."""
    return record.committed_by is CommittedBy.COMPENSATION and record.key_first_epoch is None
