"""Ledgers: named, ordered lists of entries, from rules 3 on (protocol, *Ledgers*). All their transitions are here.

    fold_ledger(record | None, request, at, seq, parameters, rules_version) -> (record | None, decision)

A ledger has no schema of its own, so that released programs read every topic as before:

- A request is a ToolCall that rules 1 and 2 reject as MALFORMED.
- Its decision has the event and the verdict UNRECOGNIZED, and no call. The payload is the answer.
- The state of a ledger is a CallRecord with the status UNRECOGNIZED, under a key that no call can have.

The state has a fixed size. The entries are in the decisions, and each names the one before it.
"""

from enum import StrEnum
from hashlib import sha256
from typing import Final, NamedTuple

from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Decision, about_no_record
from epochfence.protocol.events import MAX_CALL_ID_BYTES, Event, Input, ToolCall
from epochfence.protocol.records import CallRecord, body_digest, cancelled, digest
from epochfence.protocol.vocabulary import EventType, Kind, Orphans, Policy, Reason, Status, Verdict

FIRST_RULES: Final = 3
"""The first version of the rules with ledgers."""
PREFIX: Final = "~ledger/"
"""The call_id of a request is this and the ledger's name."""
MAX_NAME_BYTES: Final = MAX_CALL_ID_BYTES - len(PREFIX)
MAX_KEEP_MS: Final = 3650 * 24 * 3600 * 1000

APPEND: Final = "append"
HEAD: Final = "head"
CLOSE: Final = "close"
"""The three requests. One of these is the tool of the ToolCall."""

_HASHED: Final = "#sha256:"
_KEY_START: Final = "\0"
_COUNT_DIGITS: Final = 18
_NO_TOOL: Final = "(a ledger, not a call)"
"""The tool in a ledger's record. A released `epochfence table` shows it."""


class LedgerVerdict(StrEnum):
    """The first word of an answer."""

    ENTERED = "ENTERED"
    REPEATED = "REPEATED"
    READ = "READ"
    CLOSED = "CLOSED"
    TOO_LATE = "TOO_LATE"
    OTHER_COUNT = "OTHER_COUNT"
    MALFORMED = "MALFORMED"
    OVERSIZED = "OVERSIZED"
    EXPIRED = "EXPIRED"


class LedgerState(NamedTuple):
    """The state of a ledger. Without an incarnation there is no such ledger."""

    incarnation: int | None
    """The offset of the request that created it."""
    entries: int
    closed: bool
    newest_seq: int
    """The seq of the decision that has the newest entry; 0 without entries."""


NO_LEDGER: Final = LedgerState(None, 0, False, 0)


class LedgerAnswer(NamedTuple):
    """A decision about a ledger. If `said` is ENTERED, `body` is the entry number `ledger.entries`."""

    name: str
    said: LedgerVerdict
    ledger: LedgerState
    """The state after the request."""
    previous_seq: int
    """`newest_seq` before the request."""
    retention_ms: int
    max_body_bytes: int
    body: bytes | None


# ---- requests ---------------------------------------------------------------------------------------------------


def shortened_name(name: str) -> str:
    """The name that clients give a ledger in the log. A long name keeps its beginning, and ends with its hash."""
    encoded = name.encode(errors="surrogatepass")
    # A short name that looks hashed is hashed too, so that two names never share a ledger.
    if len(encoded) <= MAX_NAME_BYTES and _HASHED not in name and "\0" not in name:
        return name
    start = encoded[: MAX_NAME_BYTES - len(_HASHED) - 64].decode(errors="ignore").partition("\0")[0]
    return f"{start}{_HASHED}{sha256(encoded).hexdigest()}"


def request(
    event_id: str,
    name: str,
    action: str,
    body: bytes | None,
    expect: int | None,
    keep_ms: int,
    source: str,
    now_ms: int,
) -> ToolCall:
    """The event of a request. `action` is APPEND, HEAD or CLOSE."""
    expected = "" if expect is None else str(expect)
    return ToolCall(
        event_id,
        PREFIX + name,
        action,
        body,
        expected,
        keep_ms,
        Policy.COMPENSATE,
        Orphans.REPORT,
        0,
        "",
        source,
        now_ms,
    )


def is_request(event: Event | None) -> bool:
    """Whether the event is a request to a ledger. It can be no call, because it has no epochs."""
    if type(event) is not ToolCall or event.max_epochs != 0 or not event.call_id.startswith(PREFIX):
        return False
    return len(PREFIX) < len(event.call_id.encode()) <= MAX_CALL_ID_BYTES


def _refusal(event: ToolCall, at: Input, parameters: Parameters) -> LedgerVerdict | None:
    expected, body = event.idempotency_key, event.arguments
    if event.tool == APPEND:
        is_count = expected.isascii() and expected.isdecimal() and len(expected) <= _COUNT_DIGITS
        is_formed = body is not None and (is_count or not expected)
    else:
        is_formed = event.tool in (HEAD, CLOSE) and body is None and not expected
    if not is_formed or not 0 <= event.timeout_ms <= MAX_KEEP_MS:
        return LedgerVerdict.MALFORMED
    if body is not None and len(body) > parameters.max_body_bytes:
        return LedgerVerdict.OVERSIZED
    if at.timestamp_ms - event.occurred_at_ms > parameters.retention_ms:
        return LedgerVerdict.EXPIRED
    return None


# ---- the record -------------------------------------------------------------------------------------------------


def key_in_table(call_id: str) -> str:
    """The key of a ledger's record, from the call_id of its requests. No call_id of a call begins with NUL."""
    return _KEY_START + call_id


def is_ledger_key(key: str) -> bool:
    """Whether this key of the table, or call_id of a record, belongs to a ledger."""
    return key.startswith(_KEY_START)


def ledger_of(record: CallRecord | None) -> LedgerState:
    """The state in a ledger's record."""
    if record is None:
        return NO_LEDGER
    return LedgerState(record.incarnation, record.live_epoch, record.settled_epoch is not None, record.commit_seq or 0)


def _record(
    before: CallRecord | None, ledger: LedgerState, newest: bytes | None, event: ToolCall, at: Input, seq: int
) -> CallRecord:
    """`newest` is the digest of the request with the newest entry. The partition moves `closed_at_ms`."""
    record = cancelled(event, at, seq)
    record.call_id = key_in_table(event.call_id)
    record.tool, record.kind, record.status = _NO_TOOL, Kind.UNRECOGNIZED, Status.UNRECOGNIZED
    record.incarnation = ledger.incarnation
    record.live_epoch = ledger.entries
    record.settled_epoch = ledger.entries if ledger.closed else None
    record.commit_seq = ledger.newest_seq or None
    record.content_digest = newest
    if before is not None:
        record.call_seq = before.call_seq + 1
        record.opened_at_ms = before.opened_at_ms
        record.closed_at_ms = before.closed_at_ms
    return record


# ---- a step -----------------------------------------------------------------------------------------------------


class LedgerStep(NamedTuple):
    """The result of a request. `record` is None if the request changes nothing."""

    record: CallRecord | None
    decision: Decision


def fold_ledger(
    before: CallRecord | None, event: ToolCall, at: Input, seq: int, parameters: Parameters, rules_version: int
) -> LedgerStep:
    """Decide a request on the record of its ledger. The given record does not change.

    If the step has a record, the ledger must be kept for the request's keep_ms, which is its `timeout_ms`.
    """
    ledger = ledger_of(before)
    newest = None if before is None else before.content_digest
    identity = None if event.arguments is None else _identity(event)
    said = _refusal(event, at, parameters) or _first_row(ledger, event, bool(event.event_id) and identity == newest)
    incarnation = at.offset if ledger.incarnation is None else ledger.incarnation
    after: LedgerState | None = None
    if said is LedgerVerdict.ENTERED:
        after, newest = LedgerState(incarnation, ledger.entries + 1, False, seq), identity
    elif said is LedgerVerdict.CLOSED:
        after = LedgerState(incarnation, ledger.entries, True, ledger.newest_seq)
    elif said is LedgerVerdict.READ and before is not None and event.timeout_ms > 0:
        after = ledger
    decision = about_no_record(None, event.call_id, at, seq, Reason.NONE, False, rules_version)
    decision.event, decision.verdict = EventType.UNRECOGNIZED, Verdict.UNRECOGNIZED
    line = _line(said, ledger if after is None else after, ledger.newest_seq, parameters)
    decision.payload = line + (event.arguments or b"") if said is LedgerVerdict.ENTERED else line
    return LedgerStep(None if after is None else _record(before, after, newest, event, at, seq), decision)


def _first_row(ledger: LedgerState, event: ToolCall, made_the_newest: bool) -> LedgerVerdict:
    """The table of the protocol, after the rows that refuse. The first row that fits decides."""
    if event.tool == HEAD:
        return LedgerVerdict.READ
    if event.tool == CLOSE:
        return LedgerVerdict.CLOSED
    if made_the_newest:
        return LedgerVerdict.REPEATED
    if ledger.closed:
        return LedgerVerdict.TOO_LATE
    if event.idempotency_key and int(event.idempotency_key) != ledger.entries:
        return LedgerVerdict.OTHER_COUNT
    return LedgerVerdict.ENTERED


def _identity(event: ToolCall) -> bytes:
    return sha256(digest(event.event_id) + body_digest(event.arguments)).digest()


# ---- answers ----------------------------------------------------------------------------------------------------


def _line(said: LedgerVerdict, ledger: LedgerState, previous_seq: int, parameters: Parameters) -> bytes:
    incarnation = -1 if ledger.incarnation is None else ledger.incarnation
    state = f"{incarnation} {ledger.entries} {'closed' if ledger.closed else 'open'}"
    return f"{said.value} {state} {previous_seq} {parameters.retention_ms} {parameters.max_body_bytes}\n".encode()


def is_about_ledger(decision: Decision) -> bool:
    """Whether the decision is about a ledger and not about a call. This includes a request that older rules reject."""
    if decision.status is not None or not decision.call_id.startswith(PREFIX):
        return False
    if decision.event is EventType.UNRECOGNIZED:
        return True
    return decision.rules_version < FIRST_RULES and decision.reason is Reason.MALFORMED


def ledger_answer(decision: Decision) -> LedgerAnswer | None:
    """The answer in a decision about a ledger. None for any other decision, and under older rules."""
    if decision.event is not EventType.UNRECOGNIZED or decision.payload is None or not is_about_ledger(decision):
        return None
    line, _, body = decision.payload.partition(b"\n")
    try:
        word, incarnation, entries, state, previous, retention_ms, max_body_bytes = line.decode().split(" ")[:7]
        said, previous_seq = LedgerVerdict(word), int(previous)
        newest_seq = decision.seq if said is LedgerVerdict.ENTERED else previous_seq
        ledger = LedgerState(
            None if incarnation == "-1" else int(incarnation), int(entries), state == "closed", newest_seq
        )
        name, entry = decision.call_id.removeprefix(PREFIX), body if said is LedgerVerdict.ENTERED else None
        return LedgerAnswer(name, said, ledger, previous_seq, int(retention_ms), int(max_body_bytes), entry)
    except ValueError:
        return None  # a damaged decision, which `audit verify` reports


# Their names in release 0.3.0.
Ledger = LedgerState
Said = LedgerVerdict
