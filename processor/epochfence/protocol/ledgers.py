"""The state machine for ledgers: named append-only lists that clients share through the log.

A client can `append` an entry (optionally only at an expected entry count), read the `head`, or `close` the ledger
against further appends. Entries are stored in decisions, each pointing to the previous one, so the state has a fixed
size.

Ledgers reuse the schemas of calls so that older programs can still read every topic:

- A request is a ToolCall with `max_epochs` 0. `tool` is the action, `arguments` the entry, `idempotency_key` the
  expected count, and `timeout_ms` the extra retention (`keep_ms`).
- The state is a CallRecord with status UNRECOGNIZED, under a key that no call can have.
- The response is the payload of a decision with verdict UNRECOGNIZED: a header line, then the appended entry if any.

Example header: `ENTERED 17 3 open 40 86400000 262144` (verdict, incarnation, entry count, open or closed, previous
entry's seq, retention_ms, max_body_bytes).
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
"""Older rules reject ledger requests as MALFORMED."""
PREFIX: Final = "~ledger/"
"""A request's call_id is this prefix followed by the ledger's name."""
MAX_NAME_BYTES: Final = MAX_CALL_ID_BYTES - len(PREFIX)
MAX_KEEP_MS: Final = 3650 * 24 * 3600 * 1000

APPEND: Final = "append"
HEAD: Final = "head"
CLOSE: Final = "close"

_HASHED: Final = "#sha256:"
_KEY_START: Final = "\0"
_COUNT_DIGITS: Final = 18
_NO_TOOL: Final = "(a ledger, not a call)"
"""Shown as the tool name by older versions of `epochfence table`."""


class LedgerVerdict(StrEnum):
    """The outcome of a request.

    An append is ENTERED (accepted), REPEATED (a duplicate of the newest entry), TOO_LATE (the ledger is closed) or
    OTHER_COUNT (the expected count did not match).
    """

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
    incarnation: int | None
    """The offset of the request that created the ledger, or None if it does not exist."""
    entries: int
    closed: bool
    newest_seq: int
    """The seq of the decision that holds the newest entry, or 0 if the ledger is empty."""


NO_LEDGER: Final = LedgerState(None, 0, False, 0)


class LedgerAnswer(NamedTuple):
    """A parsed response. If the verdict is ENTERED, `body` is the new entry and `state.entry_count` its number."""

    name: str
    said: LedgerVerdict
    ledger: LedgerState
    """The state after the request."""
    previous_seq: int
    """`newest_seq` before the request."""
    retention_ms: int
    max_body_bytes: int
    body: bytes | None


# ---- Requests --------------------------------------------------------------------------------------------------------


def shortened_name(name: str) -> str:
    """Fit a name into MAX_NAME_BYTES, truncating it and appending its hash if necessary."""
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
    """Encode a request as a ToolCall. `action` is APPEND, HEAD or CLOSE."""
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
    """Return whether the event is a ledger request. A valid call never has `max_epochs` 0."""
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


# ---- Stored state ----------------------------------------------------------------------------------------------------


def key_in_table(call_id: str) -> str:
    """Return the state table key for a request's call_id. It starts with NUL, which no valid call_id does."""
    return _KEY_START + call_id


def is_ledger_key(key: str) -> bool:
    return key.startswith(_KEY_START)


def ledger_of(record: CallRecord | None) -> LedgerState:
    if record is None:
        return NO_LEDGER
    return LedgerState(record.incarnation, record.live_epoch, record.settled_epoch is not None, record.commit_seq or 0)


def _record(
    before: CallRecord | None, ledger: LedgerState, newest: bytes | None, event: ToolCall, at: Input, seq: int
) -> CallRecord:
    """Encode a ledger's state as a CallRecord. `Partition` updates `closed_at_ms` when the transaction ends."""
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


# ---- Transitions -----------------------------------------------------------------------------------------------------


class LedgerStep(NamedTuple):
    """The result of a request. `record` is None if the request changes nothing."""

    record: CallRecord | None
    decision: Decision


def fold_ledger(
    before: CallRecord | None, event: ToolCall, at: Input, seq: int, parameters: Parameters, rules_version: int
) -> LedgerStep:
    """Decide a ledger request without modifying `old_record`.

    If the result has a record, the caller must extend its retention by the request's `keep_ms` (`event.timeout_ms`).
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
        # Unchanged, but returning a record makes the caller extend the retention.
        after = ledger
    decision = about_no_record(None, event.call_id, at, seq, Reason.NONE, False, rules_version)
    decision.event, decision.verdict = EventType.UNRECOGNIZED, Verdict.UNRECOGNIZED
    line = _line(said, ledger if after is None else after, ledger.newest_seq, parameters)
    decision.payload = line + (event.arguments or b"") if said is LedgerVerdict.ENTERED else line
    return LedgerStep(None if after is None else _record(before, after, newest, event, at, seq), decision)


def _first_row(ledger: LedgerState, event: ToolCall, made_the_newest: bool) -> LedgerVerdict:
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


# ---- Responses -------------------------------------------------------------------------------------------------------


def _line(said: LedgerVerdict, ledger: LedgerState, previous_seq: int, parameters: Parameters) -> bytes:
    incarnation = -1 if ledger.incarnation is None else ledger.incarnation
    state = f"{incarnation} {ledger.entries} {'closed' if ledger.closed else 'open'}"
    return f"{said.value} {state} {previous_seq} {parameters.retention_ms} {parameters.max_body_bytes}\n".encode()


def is_about_ledger(decision: Decision) -> bool:
    """Return whether the decision is for a ledger request, including one rejected by older rules."""
    if decision.status is not None or not decision.call_id.startswith(PREFIX):
        return False
    if decision.event is EventType.UNRECOGNIZED:
        return True
    return decision.rules_version < FIRST_RULES and decision.reason is Reason.MALFORMED


def ledger_answer(decision: Decision) -> LedgerAnswer | None:
    """Parse the response in a decision, or return None if it has none."""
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


# Legacy aliases (release 0.3.0).
Ledger = LedgerState
Said = LedgerVerdict
