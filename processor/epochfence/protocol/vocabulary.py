"""The protocol's enums. Their members match the symbols in schemas/*.avsc, in the same order.

A call *opens*, and the processor *dispatches* it: it tells a client to run the tool. Each attempt to run the tool or
its undo (*compensation*) has a number, its *epoch*. A result in time *commits* the call, which fixes its outcome.
A timeout *fences* the epoch instead, so that its result is rejected, and dispatches an undo or a retry.

Each enum ends with `UNRECOGNIZED`, which Avro substitutes when an old reader meets a newer symbol. An input event that
contains it is rejected as undecodable.
"""

from enum import StrEnum
from typing import Final

RULES_VERSION: Final = 4
"""The newest version of the decision rules. Each decision records its version, and all are still supported."""
KEEPING_RULES_VERSION: Final = 4
"""From this version on, the fold knows that an operator can close a call by hand, and can keep its effect."""


class EventType(StrEnum):
    """The kind of event that a decision answers."""

    TOOL_CALL = "TOOL_CALL"
    TIMEOUT = "TIMEOUT"
    RESULT = "RESULT"
    COMPENSATION = "COMPENSATION"
    NONE = "NONE"  # there is no event, as when the input cannot be decoded
    UNRECOGNIZED = "UNRECOGNIZED"


class Policy(StrEnum):
    """What to dispatch when a call times out."""

    COMPENSATE = "COMPENSATE"
    REPLAY = "REPLAY"  # run the tool again with the same idempotency key
    UNRECOGNIZED = "UNRECOGNIZED"


class Orphans(StrEnum):
    """What to do with an *orphan*, the effect of a tool whose result was rejected, usually for being late."""

    REPORT = "REPORT"
    COMPENSATE = "COMPENSATE"
    UNRECOGNIZED = "UNRECOGNIZED"


class Cause(StrEnum):
    """Why a Timeout asks for a fence."""

    DEADLINE = "DEADLINE"
    CANCELLED = "CANCELLED"
    WATCHDOG = "WATCHDOG"  # sent in place of the caller, by the processor or by another client
    OPERATOR = "OPERATOR"
    UNRECOGNIZED = "UNRECOGNIZED"


class Outcome(StrEnum):
    """The outcomes of results (SUCCESS, FAILURE, UNKNOWN) and of compensations (OK, FAILED, UNKNOWN)."""

    SUCCESS = "SUCCESS"
    FAILURE = "FAILURE"  # the tool definitely had no effect
    UNKNOWN = "UNKNOWN"  # it may have had an effect
    OK = "OK"  # the undo succeeded
    FAILED = "FAILED"  # the undo failed
    UNRECOGNIZED = "UNRECOGNIZED"


class Verdict(StrEnum):
    """The kind of a decision."""

    OPEN = "OPEN"
    FENCE = "FENCE"  # ends the live epoch (attempt), so that its results are rejected
    COMMIT = "COMMIT"
    REJECT = "REJECT"
    SETTLE = "SETTLE"  # a late effect of a committed call was undone
    ESCALATE = "ESCALATE"  # no epoch is left, so an operator must act
    UNRECOGNIZED = "UNRECOGNIZED"


class Reason(StrEnum):
    """The reason of a decision. New symbols are only added."""

    NONE = "NONE"
    STALE_EPOCH = "STALE_EPOCH"
    FUTURE_EPOCH = "FUTURE_EPOCH"
    MALFORMED = "MALFORMED"
    UNKNOWN_CALL = "UNKNOWN_CALL"
    DUPLICATE = "DUPLICATE"
    CONFLICT = "CONFLICT"  # a second ToolCall or Result, with different content
    ALREADY_COMMITTED = "ALREADY_COMMITTED"
    WRONG_SPEAKER = "WRONG_SPEAKER"  # a Result in a compensation's epoch, or the reverse
    FENCED_BEFORE_OPEN = "FENCED_BEFORE_OPEN"  # the Timeout arrived before its ToolCall
    CLOSED = "CLOSED"  # a Timeout for a call that was cancelled before it opened
    WRONG_INCARNATION = "WRONG_INCARNATION"  # meant for another call that had the same call_id
    DOUBLE_COMPENSATION = "DOUBLE_COMPENSATION"  # an undo ran twice under one idempotency key
    OUTCOME_UNKNOWN = "OUTCOME_UNKNOWN"
    COMPENSATION_FAILED = "COMPENSATION_FAILED"
    EPOCHS_EXHAUSTED = "EPOCHS_EXHAUSTED"
    EXPIRED = "EXPIRED"  # a ToolCall older than the retention period
    MISROUTED = "MISROUTED"  # the record has the wrong key or partition
    UNDECODABLE = "UNDECODABLE"
    OVERSIZED = "OVERSIZED"
    REPAIRED = "REPAIRED"  # acknowledges inputs that were deleted before they were decided
    UNRECOGNIZED = "UNRECOGNIZED"


class Status(StrEnum):
    """The state of a call."""

    INFLIGHT = "INFLIGHT"
    COMPENSATING = "COMPENSATING"
    COMMITTED = "COMMITTED"  # has a final outcome, from the tool or from its undo
    CANCELLED = "CANCELLED"  # fenced before it opened, so nothing ran
    ESCALATED = "ESCALATED"
    UNRECOGNIZED = "UNRECOGNIZED"


class Kind(StrEnum):
    """What an epoch runs: the tool (CALL) or its undo (COMPENSATION)."""

    CALL = "CALL"
    COMPENSATION = "COMPENSATION"
    UNRECOGNIZED = "UNRECOGNIZED"


class CommittedBy(StrEnum):
    """The kind of event that committed a call."""

    RESULT = "RESULT"
    COMPENSATION = "COMPENSATION"
    UNRECOGNIZED = "UNRECOGNIZED"


class Action(StrEnum):
    """The action that a dispatch requests."""

    CALL = "CALL"
    COMPENSATE = "COMPENSATE"
    UNRECOGNIZED = "UNRECOGNIZED"


DEFAULT_RETENTION_MS: Final = 86_400_000
RETAIN_UNTIL_ARCHIVED_MS: Final = 36_500 * 86_400_000
"""The `retention_ms` (100 years) of a log whose calls expire only by archiving. It is not a special case."""
MIN_ARCHIVE_AGE_MS: Final = 86_400_000
"""Such a log still retains each call and ledger (a client's append-only list) for at least this long."""
