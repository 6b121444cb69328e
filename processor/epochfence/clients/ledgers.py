"""Client for *ledgers*: named append-only lists stored in the event log (docs/protocol.md, *Ledgers*).

Replicas use them to share state. Each request is an event, and the processor's decision is the response. An entry is
stored in the decision that accepted it, along with the `seq` (sequence number in the partition) of the previous entry's
decision. Reading a ledger walks this linked list backward.

Requires the same permissions as a planner: write `tool-calls` and read `decisions`.
"""

from collections import OrderedDict
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import NamedTuple

from epochfence.clients.connections.interface import Connection
from epochfence.clients.connections.log_reader import reader_of
from epochfence.clients.round_trip import UnansweredError, ask, new_id
from epochfence.errors import LogError, UsageError, must_be, must_be_text
from epochfence.log.archive_marks import is_archive_mark
from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.interface import TooLargeError
from epochfence.protocol import ledgers
from epochfence.protocol.ledgers import MAX_KEEP_MS, LedgerAnswer, LedgerVerdict, ledger_answer
from epochfence.protocol.vocabulary import Reason
from epochfence.system.asyncio_compat import timeout

_NEARBY_MOST = 4_000
_NEARBY_APART = 64
"""If entries are more than this many decisions apart, fetching each one is faster than a range read."""
_NEARBY_LAZILY = 8
_CACHE_BYTES = 32 << 20
_BYTES_OF_AN_ENTRY = 400


@dataclass(frozen=True)
class LedgerEntry:
    """An entry. `number` counts from 1. `at_ms` is the log's timestamp of the append."""

    number: int
    body: bytes
    at_ms: int


@dataclass(frozen=True)
class LedgerHead:
    """The state of a ledger after a request."""

    name: str
    incarnation: int | None
    """None if the ledger does not exist or has expired. Increases when a ledger is recreated."""
    count: int
    closed: bool
    accepted: bool
    """Whether the request was a successful append. Its entry is then number `count`."""
    now_ms: int
    """The log's timestamp of the request."""
    retention_ms: int
    max_body_bytes: int
    """The processor's setting, as is `retention_ms`."""
    partition: int
    newest_seq: int
    """Together with `partition`, locates the newest entry in `decisions`."""


class LedgersUnavailableError(UsageError):
    """The processor runs version 1 or 2 of the protocol rules, which have no ledgers."""


class EntryTooLargeError(TooLargeError):
    """An entry is larger than max_body_bytes. The ledger has not changed."""


def name_in_log(name: str) -> str:
    """Validate a ledger name and return its stored form. A long name is truncated and suffixed with its hash."""
    must_be(str, name=name)
    try:
        encoded = name.encode()
    except UnicodeEncodeError:
        raise UsageError("the name of a ledger is not UTF-8") from None
    if not encoded:
        raise UsageError("the name of a ledger is empty")
    return ledgers.shortened_name(name)


class Ledgers:
    """Reads and appends to ledgers. Use it in the connection's event loop; requests may run concurrently.

    Each request takes one round trip. A ledger expires as a whole, `retention_ms + keep_ms` after an accepted append, a
    close, or a `head` with `keep_ms`, whichever gives the latest time.

    Any request may raise:
    - LedgersUnavailableError if the processor does not support ledgers
    - ClusterError if no decision arrives within `answer_timeout_ms`. The request may still take effect
    """

    def __init__(self, connection: Connection, source: str, *, answer_timeout_ms: int = 10_000) -> None:
        must_be_text(source=source)
        self._connection = connection
        self._source = source
        self._answer_timeout_ms = answer_timeout_ms
        self._known = _KnownEntries()

    async def append(
        self, name: str, body: bytes, *, expect: int | None = None, keep_ms: int = 0, event_id: str = ""
    ) -> LedgerHead:
        """Append an entry, creating the ledger if needed. Raises EntryTooLargeError.

        The entry is not accepted if the ledger is closed, or if its count differs from `expect` (compare-and-set). A
        missing ledger has count 0.

        A retry with the same `event_id` is deduplicated as long as its entry is the newest. After that, only `expect`
        prevents a duplicate.
        """
        must_be(bytes, body=body)
        if expect is not None and (type(expect) is not int or not 0 <= expect < 10**18):
            raise UsageError(f"expect is {expect!r}: it must be a whole number from 0")
        try:
            return await self._ask(name, ledgers.APPEND, body, expect, keep_ms, event_id)
        except TooLargeError as error:
            raise EntryTooLargeError(f"an entry of {name_in_log(name)!r} is too large: {error}") from None

    async def head(self, name: str, *, keep_ms: int = 0) -> LedgerHead:
        """Fetch a ledger's state without creating it. `keep_ms` extends the retention of an existing ledger."""
        return await self._ask(name, ledgers.HEAD, None, None, keep_ms, "")

    async def close(self, name: str, *, keep_ms: int = 0) -> LedgerHead:
        """Reject all further appends, creating the ledger if needed. Closing again only extends its retention."""
        return await self._ask(name, ledgers.CLOSE, None, None, keep_ms, "")

    async def _ask(
        self, name: str, action: str, body: bytes | None, expect: int | None, keep_ms: int, event_id: str
    ) -> LedgerHead:
        if type(keep_ms) is not int or not 0 <= keep_ms <= MAX_KEEP_MS:
            raise UsageError(f"keep_ms is {keep_ms!r}: it must be a whole number from 0 to {MAX_KEEP_MS:,}")
        now_ms = self._connection.now_ms()
        in_log = name_in_log(name)
        event = ledgers.request(event_id or new_id(), in_log, action, body, expect, keep_ms, self._source, now_ms)
        with self._connection.watch(event.call_id) as watch:
            committed = await ask(self._connection, watch, event, self._answer_timeout_ms, skipped=self._known.note)
        answer = _answer_in(committed, len(body or b""))
        self._known.note_answer(committed, answer)
        ledger = answer.ledger
        return LedgerHead(
            name,
            ledger.incarnation,
            ledger.entries,
            ledger.closed,
            answer.said in (LedgerVerdict.ENTERED, LedgerVerdict.REPEATED),
            committed.decision.input.timestamp_ms,
            answer.retention_ms,
            answer.max_body_bytes,
            committed.partition,
            ledger.newest_seq,
        )

    async def entries(self, head: LedgerHead, after: int = 0) -> list[LedgerEntry]:
        """Fetch entries `after + 1` through `head.count`, oldest first. Raises like `newest_first`."""
        newest_first = [entry async for entry in self._back_to(head, after, lazily=False)]
        return newest_first[::-1]

    def newest_first(self, head: LedgerHead) -> AsyncIterator[LedgerEntry]:
        """Lazily yield entries `head.count` down to 1.

        Raises ClusterError if the log is unavailable, and LogError if an entry is missing.
        """
        return self._back_to(head, 0, lazily=True)

    async def _back_to(self, head: LedgerHead, after: int, *, lazily: bool) -> AsyncIterator[LedgerEntry]:
        """Yield entries from the newest down to `after + 1`, or to a marker that says the rest is archived."""
        seq = head.newest_seq
        after = max(after, 0)
        for number in range(head.count, after, -1):
            read_ahead = number - 1 - after
            # The caller may stop early, so grow the read-ahead with the number of entries consumed.
            if lazily:
                read_ahead = min(read_ahead, max(_NEARBY_LAZILY, head.count - number))
            linked = self._known.get(head.partition, seq) or await self._look_up(head, seq, read_ahead)
            if linked is None or (linked.incarnation, linked.entry.number) != (head.incarnation, number):
                raise LogError(
                    f"{self._connection.prefix}decisions[{head.partition}] seq {seq} is not the entry {number} of "
                    f"{name_in_log(head.name)!r}. `epochfence audit verify` shows more"
                )
            yield linked.entry
            if is_archive_mark(head.name, linked.entry.body):
                return
            seq = linked.previous_seq

    async def _look_up(self, head: LedgerHead, seq: int, read_ahead: int) -> "_LinkedEntry | None":
        """Fetch the entry in decision `seq`, or None if it has none. Raises UnansweredError on timeout.

        If entries are close together, also prefetch about `read_ahead` earlier ones into the cache.
        """
        connection = self._connection
        try:
            async with timeout(self._answer_timeout_ms / 1000):
                committed = await connection.decision(head.partition, seq)
                linked = self._known.note(committed)
                if linked is None or read_ahead < 2 or self._known.get(head.partition, linked.previous_seq) is not None:
                    return linked
                apart = seq - linked.previous_seq
                if apart <= _NEARBY_APART:
                    # Extrapolate from this gap, with a margin because gaps vary.
                    back = min(_NEARBY_MOST, 4 * apart * read_ahead)
                    for earlier in await reader_of(connection).decisions_near(committed, back):
                        self._known.note(earlier)
                return linked
        except TimeoutError:
            within = f"within {self._answer_timeout_ms:,} ms"
            raise UnansweredError(f"an entry of {name_in_log(head.name)!r} could not be read {within}") from None


def _answer_in(committed: CommittedDecision, body_bytes: int) -> LedgerAnswer:
    """Extract the ledger response from a decision, or raise if the request itself was rejected."""
    decision = committed.decision
    answer = ledger_answer(committed.decision)
    if answer is None and decision.reason is Reason.MALFORMED and decision.rules_version < ledgers.FIRST_RULES:
        raise LedgersUnavailableError(
            f"the processor decides under rules {decision.rules_version}, and this needs rules {ledgers.FIRST_RULES}: "
            "upgrade the processor, and remove its setting rules_version. On a file, an older program has started the "
            "processor: when no older program is left, end the processor too. `epochfence doctor` shows its process"
        )
    if answer is None:
        raise UsageError(f"the processor has rejected a request to {decision.call_id!r} as {decision.reason}")
    if answer.said is LedgerVerdict.MALFORMED:
        raise UsageError(f"the processor has rejected a request to {decision.call_id!r} as {answer.said}")
    if answer.said is LedgerVerdict.OVERSIZED:
        raise TooLargeError(f"it has {body_bytes:,} bytes, and max_body_bytes is {answer.max_body_bytes:,}")
    if answer.said is LedgerVerdict.EXPIRED:
        raise UsageError(
            f"a request to {decision.call_id!r} was older than retention_ms ({answer.retention_ms:,}) when it reached "
            "the log. Check the clock of this machine"
        )
    return answer


class _LinkedEntry(NamedTuple):
    """An entry, and the seq of the decision with the entry before it."""

    entry: LedgerEntry
    incarnation: int | None
    previous_seq: int


class _KnownEntries:
    """An LRU cache of entries by (partition, seq). Decisions are immutable, so it needs no invalidation."""

    def __init__(self) -> None:
        self._linked: OrderedDict[tuple[int, int], _LinkedEntry] = OrderedDict()
        self._bytes = 0

    def get(self, partition: int, seq: int) -> _LinkedEntry | None:
        linked = self._linked.get((partition, seq))
        if linked is not None:
            self._linked.move_to_end((partition, seq))
        return linked

    def note(self, committed: CommittedDecision) -> _LinkedEntry | None:
        """Cache and return the decision's entry, or return None if it has none."""
        linked = self._linked.get((committed.partition, committed.decision.seq))
        return linked or self.note_answer(committed, ledger_answer(committed.decision))

    def note_answer(self, committed: CommittedDecision, answer: LedgerAnswer | None) -> _LinkedEntry | None:
        """Like `add`, for a decision whose response is already parsed."""
        place = committed.partition, committed.decision.seq
        if place in self._linked:
            return self._linked[place]
        if answer is None or answer.body is None:
            return None
        entry = LedgerEntry(answer.ledger.entries, answer.body, committed.decision.input.timestamp_ms)
        linked = self._linked[place] = _LinkedEntry(entry, answer.ledger.incarnation, answer.previous_seq)
        self._bytes += len(entry.body) + _BYTES_OF_AN_ENTRY
        while self._bytes > _CACHE_BYTES:
            _, oldest = self._linked.popitem(last=False)
            self._bytes -= len(oldest.entry.body) + _BYTES_OF_AN_ENTRY
        return linked
