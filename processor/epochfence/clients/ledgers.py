"""A client of the ledgers: named, ordered lists of entries in the log (protocol, *Ledgers*).

It needs the permissions to write `tool-calls` and to read `decisions`, which a planner has.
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
"""The most decisions that are read at once to find earlier entries."""
_NEARBY_APART = 64
"""If entries have more decisions between them, a search for each is quicker."""
_NEARBY_LAZILY = 8
_CACHE_BYTES = 32 << 20
_BYTES_OF_AN_ENTRY = 400
"""The memory for an entry in the cache, without its body."""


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
    """None if there is no such ledger, or if it is forgotten. A ledger that is created again has a higher one."""
    count: int
    closed: bool
    accepted: bool
    """Whether the request was an append that has made the entry number `count`."""
    now_ms: int
    """The log's timestamp of the request."""
    retention_ms: int
    max_body_bytes: int
    """These two are the processor's settings."""
    partition: int
    newest_seq: int
    """These two are the place of the newest entry in `decisions`."""


class LedgersUnavailableError(UsageError):
    """The processor decides under rules 1 or 2, which have no ledgers."""


class EntryTooLargeError(TooLargeError):
    """An entry is larger than max_body_bytes. The ledger has not changed."""


def name_in_log(name: str) -> str:
    """The name of a ledger in its decisions. A long name keeps its beginning, and ends with its hash."""
    must_be(str, name=name)
    try:
        encoded = name.encode()
    except UnicodeEncodeError:
        raise UsageError("the name of a ledger is not UTF-8") from None
    if not encoded:
        raise UsageError("the name of a ledger is empty")
    return ledgers.shortened_name(name)


class Ledgers:
    """The ledgers of a log. Use it in the event loop of the connection. Many requests may wait at once.

    Each request is one event and one round trip. A ledger is forgotten as a whole, `retention_ms + keep_ms` after an
    accepted append, a close, or a `head` with `keep_ms`. The latest of these times counts.

    Every request raises:

    - LedgersUnavailableError under older rules
    - ClusterError if no decision comes within `answer_timeout_ms`. The request may still have its effect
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
        """Add an entry, and create the ledger if there is none. Raises EntryTooLargeError.

        The entry is not accepted if the ledger is closed, or if its count is not `expect`. No ledger has the count 0.

        To try an append again, give it the same `event_id` both times. If its entry is still the newest one, it is
        accepted without a second entry. After a later entry only `expect` prevents a second one.
        """
        must_be(bytes, body=body)
        if expect is not None and (type(expect) is not int or not 0 <= expect < 10**18):
            raise UsageError(f"expect is {expect!r}: it must be a whole number from 0")
        try:
            return await self._ask(name, ledgers.APPEND, body, expect, keep_ms, event_id)
        except TooLargeError as error:
            raise EntryTooLargeError(f"an entry of {name_in_log(name)!r} is too large: {error}") from None

    async def head(self, name: str, *, keep_ms: int = 0) -> LedgerHead:
        """The state of a ledger. This creates none. With `keep_ms` an existing ledger is kept longer."""
        return await self._ask(name, ledgers.HEAD, None, None, keep_ms, "")

    async def close(self, name: str, *, keep_ms: int = 0) -> LedgerHead:
        """Refuse all later appends, and create the ledger if there is none. A second close only keeps it longer."""
        return await self._ask(name, ledgers.CLOSE, None, None, keep_ms, "")

    async def _ask(
        self, name: str, action: str, body: bytes | None, expect: int | None, keep_ms: int, event_id: str
    ) -> LedgerHead:
        """Send one request to a ledger, and return the ledger's state after the decision about it."""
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
        """The entries from the number `after + 1` to `head.count`, oldest first. Raises as `newest_first`."""
        newest_first = [entry async for entry in self._back_to(head, after, lazily=False)]
        return newest_first[::-1]

    def newest_first(self, head: LedgerHead) -> AsyncIterator[LedgerEntry]:
        """The entries from the number `head.count` down to 1. They are read when they are needed.

        Raises ClusterError if the log does not answer, and LogError if it has lost an entry.
        """
        return self._back_to(head, 0, lazily=True)

    async def _back_to(self, head: LedgerHead, after: int, *, lazily: bool) -> AsyncIterator[LedgerEntry]:
        """Yield the entries from the newest down to the number `after + 1`, or to an archive mark.

        Each decision names the seq of the entry before it. Without `lazily` this reads ahead for all entries, because
        the caller wants all.
        """
        seq = head.newest_seq
        after = max(after, 0)
        for number in range(head.count, after, -1):
            read_ahead = number - 1 - after
            if lazily:  # read ahead as far as the caller has come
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
        """Read the entry in the decision `seq`. None if that has no entry. Raises UnansweredError.

        If the entries lie close together, up to `read_ahead` earlier ones are read into the cache too.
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
                    back = min(_NEARBY_MOST, 4 * apart * read_ahead)
                    for earlier in await reader_of(connection).decisions_near(committed, back):
                        self._known.note(earlier)
                return linked
        except TimeoutError:
            within = f"within {self._answer_timeout_ms:,} ms"
            raise UnansweredError(f"an entry of {name_in_log(head.name)!r} could not be read {within}") from None


def _answer_in(committed: CommittedDecision, body_bytes: int) -> LedgerAnswer:
    """The answer in the decision about a request. Raises an error if the request itself was refused."""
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
    """The entries that were used last, by the place of their decisions. A decision never changes."""

    def __init__(self) -> None:
        self._linked: OrderedDict[tuple[int, int], _LinkedEntry] = OrderedDict()
        self._bytes = 0

    def get(self, partition: int, seq: int) -> _LinkedEntry | None:
        """The cached entry in the decision at this place, or None. It then counts as used last."""
        linked = self._linked.get((partition, seq))
        if linked is not None:
            self._linked.move_to_end((partition, seq))
        return linked

    def note(self, committed: CommittedDecision) -> _LinkedEntry | None:
        """Keep the entry of a decision and return it. None if the decision has no entry."""
        linked = self._linked.get((committed.partition, committed.decision.seq))
        return linked or self.note_answer(committed, ledger_answer(committed.decision))

    def note_answer(self, committed: CommittedDecision, answer: LedgerAnswer | None) -> _LinkedEntry | None:
        """Keep the entry in `answer`, which was read from this decision, and return it. None if there is no entry."""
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
