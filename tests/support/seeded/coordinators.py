"""The two coordinators of Kafka that a processor talks to: that of the group, and that of the transactions.

The group (classic protocol, static members, range assignment): who joins or goes begins a rebalance. Every member is
asked to join again; when all have, or the time for it is over, there is a new generation, and who did not join is out
of it. Of four co-partitioned topics the range assignor gives each member the same partitions. A member of the same
instance takes the place of its predecessor, and nobody else notices.

Transactions (of a "version 1" client, as librdkafka is): a request names the transactional id and the producer's epoch,
not the transaction. Once a commit is decided, each partition and the group's offsets learn of it in their own time.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple, Protocol

from epochfence.engine.process.assignment import GroupPosition
from epochfence.errors import ClusterError, FencedError
from epochfence.log.interface import TopicLayout
from tests.support.seeded.chance import Chance
from tests.support.seeded.log import Place, SeededLog

_SESSIONS_S = (6.0, 10.0)
_TRANSACTIONS_S = (10.0, 40.0)
"""What an operator may have set: after so long without a heartbeat a member is out, a transaction is aborted."""
_HEARTBEAT_S = 3.0
_MARKER_S = 0.01
_SLOW_MARKER_S = 2.0
_SLOWEST_MARKER_S = 15.0
_ASK_AGAIN_S = 0.01
_OFFSETS = Place("offsets of the group", 0)
_REQUEST_HELD = "the end of a transaction is repeated, and the first request is held up"
REQUEST_COMES = "the request that was held up comes"


class AbortableError(Exception):
    """The transaction cannot be committed: abort it, undo, read again."""


@dataclass(eq=False)
class Member:
    """One process in the group. `wake` is set when it has to look."""

    instance: str
    wake: asyncio.Event
    generation: int = 0
    partitions: tuple[int, ...] = ()
    must_join: bool = False
    """The group is being shared out anew: give up what you have, and join."""
    is_out: bool = False
    """It is not in the group any more, and may not know it."""
    is_fenced: bool = False
    """Another process has its instance id."""
    joining: "asyncio.Future[None] | None" = None
    expiry: asyncio.TimerHandle | None = None


class Group:
    """The consumer group of the processor, and its committed offsets."""

    def __init__(self, chance: Chance, partition_count: int) -> None:
        self.generation = 0
        self.offsets = dict.fromkeys(range(partition_count), GroupPosition((0,) * 4, None))
        self.pending: dict[str, dict[int, GroupPosition]] = {}
        """Of each producer the offsets that are neither committed nor aborted yet."""
        self._chance = chance
        self._session_s = chance.dice.choice(_SESSIONS_S)
        self._members: dict[str, Member] = {}
        self._deadline: asyncio.TimerHandle | None = None

    async def join(self, member: Member) -> None:
        """Wait for the next generation. Raises FencedError where another has the instance id."""
        sitting = self._members.get(member.instance)
        if member.is_fenced:
            raise FencedError(f"{member.instance}: another process has its place in the group")
        if sitting is not None and sitting is not member:
            self._replace(sitting)
            if self._deadline is None:
                member.generation, member.partitions = self.generation, sitting.partitions
                self._members[member.instance] = member
                return
        member.must_join = member.is_out = False
        self._members[member.instance] = member
        joining = member.joining = asyncio.get_running_loop().create_future()
        self._rebalance()
        await joining

    def leave(self, member: Member) -> None:
        """It gives its place up."""
        if self._members.get(member.instance) is member:
            self._remove(member)

    def falls_silent(self, member: Member) -> None:
        """No heartbeat of it comes from now on."""
        self.speaks(member)
        after_s = self._session_s - self._chance.dice.uniform(0, _HEARTBEAT_S)
        member.expiry = asyncio.get_running_loop().call_later(after_s, self._expire, member)

    def speaks(self, member: Member) -> None:
        """Its heartbeats come again."""
        if member.expiry is not None:
            member.expiry.cancel()
            member.expiry = None

    def is_of_now(self, member: Member) -> bool:
        """Whether it is in the group, under the newest generation."""
        return self._members.get(member.instance) is member and member.generation == self.generation

    def check(self, member: Member) -> None:
        """What the coordinator looks at before it takes offsets: the member, and its generation.

        Raises AbortableError, as send_offsets does: UNKNOWN_MEMBER_ID, ILLEGAL_GENERATION; FencedError for a twin.
        """
        if member.is_fenced:
            raise FencedError(f"{member.instance}: another process has its place in the group")
        if not self.is_of_now(member):
            self._chance.counts["offsets of an old generation refused"] += 1
            self._chance.note(f"{member.instance}: offsets of generation {member.generation} refused")
            raise AbortableError(f"generation {member.generation} is over")

    # ---- sharing out ------------------------------------------------------------------------------------------------

    def _replace(self, sitting: Member) -> None:
        self.speaks(sitting)
        sitting.is_fenced = True
        sitting.wake.set()
        if sitting.joining is not None and not sitting.joining.done():
            sitting.joining.set_exception(FencedError(f"{sitting.instance}: another process has its place"))

    def _expire(self, member: Member) -> None:
        if self._members.get(member.instance) is member:
            self._chance.counts["session timed out"] += 1
            self._chance.note(f"{member.instance}: its session in the group timed out")
            self._remove(member)

    def _remove(self, member: Member) -> None:
        self.speaks(member)
        del self._members[member.instance]
        member.is_out = True
        member.wake.set()
        if self._members:
            self._rebalance()

    def _rebalance(self) -> None:
        for member in self._members.values():
            if member.joining is None:
                member.must_join = True
                member.wake.set()
        if all(member.joining is not None for member in self._members.values()):
            self._next_generation()
        elif self._deadline is None:
            self._deadline = asyncio.get_running_loop().call_later(self._session_s, self._next_generation)

    def _next_generation(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None
        for member in [member for member in self._members.values() if member.joining is None]:
            self.speaks(member)
            del self._members[member.instance]
            member.is_out = True
            member.wake.set()
        self.generation += 1
        members = [self._members[instance] for instance in sorted(self._members)]
        shares = ranges(len(self.offsets), len(members)) if members else []
        for member, partitions in zip(members, shares, strict=True):
            member.generation, member.partitions = self.generation, partitions
            joining, member.joining = member.joining, None
            if joining is not None and not joining.done():
                joining.set_result(None)
        self._chance.counts["generations"] += 1
        told = ", ".join(f"{member.instance} {list(member.partitions)}" for member in members)
        self._chance.note(f"generation {self.generation}: {told}")


def ranges(partition_count: int, members: int) -> list[tuple[int, ...]]:
    """The range assignor: consecutive partitions; the first members have one more where it does not come out even."""
    each, more = divmod(partition_count, members)
    starts = [number * each + min(number, more) for number in range(members + 1)]
    return [tuple(range(start, end)) for start, end in pairwise(starts)]


class Write(NamedTuple):
    """One record of a transaction."""

    place: Place
    key: bytes
    value: bytes | None


class Transaction:
    """A Sink: what a producer of this epoch writes. What is `queued` is still in its memory."""

    def __init__(self, facts: TopicLayout, slot: str, producer_epoch: int) -> None:
        self.slot, self.producer_epoch = slot, producer_epoch
        self.queued: list[Write] = []
        self.added: dict[Place, None] = {}
        """What the producer takes for a part of the transaction: it says so to the coordinator once."""
        self._facts = facts

    @property
    def written_to(self) -> set[int]:
        """Partitions of which the log may have something."""
        return {place.partition for place in self.added if place != _OFFSETS}

    def write_decision(self, partition: int, key: bytes, value: bytes) -> None:
        """See Sink."""
        self.queued.append(Write(Place(self._facts.decisions_topic, partition), key, value))

    def write_table_row(self, partition: int, key: bytes, value: bytes | None) -> None:
        """See Sink."""
        self.queued.append(Write(Place(self._facts.table_topic, partition), key, value))


@dataclass
class _Slot:
    """What the coordinator knows of one transactional id."""

    name: str
    producer_epoch: int = 0
    ongoing: dict[Place, None] | None = None
    outcome: bool | None = None
    """Of the last transaction: whether it was committed. None: this producer had none yet."""
    expiry: asyncio.TimerHandle | None = None
    untold: set[Place] = field(default_factory=set)
    """Partitions that have not learnt yet how the last transaction ended."""
    held: list[tuple[int, bool]] = field(default_factory=list)
    """Requests to end a transaction that are on their way: the epoch that each names, and whether to commit."""


class Brokers(Protocol):
    """What the coordinator sees of them."""

    def write(self, number: int, topic: str, producer: str, key: bytes, value: bytes | None) -> None:
        """A record of a transaction."""

    def mark(self, number: int, topic: str, producer: str, commit: bool) -> None:
        """The producer's transaction has ended."""


class Transactions:
    """The coordinator of the transactions, and the way of what is written in one."""

    def __init__(self, chance: Chance, group: Group, logs: list[SeededLog], brokers: Brokers) -> None:
        self._chance, self._group, self._logs, self._brokers = chance, group, logs, brokers
        self._timeout_s = chance.dice.choice(_TRANSACTIONS_S)
        self._slots: dict[str, _Slot] = {}

    async def take_over(self, name: str) -> int:
        """What initTransactions does: who had the id before is fenced, and what it left open is aborted."""
        slot = self._slots.setdefault(name, _Slot(name))
        await self._told(slot)
        slot.producer_epoch += 1
        if slot.ongoing is not None:
            self._end(slot, commit=False)
        epoch, slot.outcome = slot.producer_epoch, None
        await self._told(slot)
        return epoch

    async def _told(self, slot: _Slot) -> None:
        while slot.untold:
            await asyncio.sleep(_ASK_AGAIN_S)  # CONCURRENT_TRANSACTIONS

    async def flush(self, transaction: Transaction) -> None:
        """What is queued reaches the brokers. Raises FencedError, and AbortableError where they do not take it."""
        slot, dice = self._slots[transaction.slot], self._chance.dice
        late_at = [dice.randint(0, len(transaction.queued)) for _ in slot.held if dice.random() < 0.5]
        for number, (place, key, value) in enumerate(transaction.queued):
            for _ in range(late_at.count(number)):
                self._held_request_comes(slot)
            log = self._logs[place.partition]
            await self._admit(slot, transaction, place, lambda log=log, at=place: log.is_open(at.topic, slot.name))  # type: ignore[misc]
            self._brokers.write(place.partition, place.topic, slot.name, key, value)
        for _ in range(late_at.count(len(transaction.queued))):
            self._held_request_comes(slot)
        transaction.queued.clear()

    async def _admit(self, slot: _Slot, transaction: Transaction, place: Place, is_open: Callable[[], bool]) -> None:
        """1. The producer adds a partition to its transaction, once.

        2. Before a broker takes the first record there, it asks the coordinator: a late request may have ended the
        transaction meanwhile.
        """
        if place not in transaction.added:
            await self._told(slot)
            self._refuse_fenced(slot, transaction.producer_epoch)
            if slot.ongoing is None:
                slot.ongoing = {}
                slot.expiry = asyncio.get_running_loop().call_later(self._timeout_s, self._time_out, slot)
            slot.ongoing[place] = transaction.added[place] = None
        elif not is_open():
            await self._told(slot)
        self._refuse_fenced(slot, transaction.producer_epoch)
        if not is_open() and place not in (slot.ongoing or ()):
            self._chance.counts["a broker takes no record of an ended transaction"] += 1
            raise AbortableError("INVALID_TXN_STATE")

    async def send_offsets(self, transaction: Transaction, member: Member, offsets: dict[int, GroupPosition]) -> None:
        """The inputs' offsets, under the generation of the group. Raises what `flush` and `Group.check` raise."""
        slot = self._slots[transaction.slot]
        await self._admit(slot, transaction, _OFFSETS, lambda: slot.name in self._group.pending)
        self._group.check(member)
        self._group.pending.setdefault(slot.name, {}).update(offsets)

    def end(self, name: str, producer_epoch: int, commit: bool) -> None:
        """EndTxn: ends whatever is open under this id and epoch. Asked again, it says the same again.

        Raises FencedError for an old epoch, ClusterError where there is nothing to end.
        """
        slot = self._slots[name]
        self._refuse_fenced(slot, producer_epoch)
        if slot.ongoing is not None:
            self._end(slot, commit)
        elif slot.outcome is not commit:
            raise ClusterError("INVALID_TXN_STATE")

    def hold(self, name: str, commit: bool) -> None:
        """The first request to end a transaction, which was repeated since, is still on its way."""
        slot = self._slots[name]
        slot.held.append((slot.producer_epoch, commit))
        self._chance.counts[_REQUEST_HELD] += 1
        self._chance.note(f"{name}: {_REQUEST_HELD}")

    def _held_request_comes(self, slot: _Slot) -> None:
        if not slot.held:
            return  # it came while this flush waited
        epoch, commit = slot.held.pop(0)
        refused = epoch != slot.producer_epoch
        self._chance.counts[f"{REQUEST_COMES}{', and is refused' * refused}"] += 1
        self._chance.note(f"{slot.name}: {REQUEST_COMES}{', and is refused' * refused}")
        if not refused and slot.ongoing is not None:
            self._end(slot, commit)

    def _refuse_fenced(self, slot: _Slot, producer_epoch: int) -> None:
        if producer_epoch != slot.producer_epoch:
            raise FencedError(f"producer epoch {producer_epoch} is fenced")

    def _time_out(self, slot: _Slot) -> None:
        slot.producer_epoch += 1
        self._chance.counts["transaction timed out"] += 1
        self._chance.note(f"{slot.name}: a transaction timed out")
        self._end(slot, commit=False)

    def _end(self, slot: _Slot, commit: bool) -> None:
        """Decided here; told to each partition, and to the group, one after another."""
        places, slot.ongoing, slot.outcome = slot.ongoing or {}, None, commit
        if slot.expiry is not None:
            slot.expiry.cancel()
            slot.expiry = None
        slot.untold = set(places)
        self._chance.counts["markers of one transaction at different times"] += len(places) > 1 and commit
        mean_s = _SLOW_MARKER_S if self._chance.strikes("markers are slow", 0.05, slot.name) else _MARKER_S
        for place in places:
            after_s = min(self._chance.delay_s(mean_s), _SLOWEST_MARKER_S)
            asyncio.get_running_loop().call_later(after_s, self._tell, slot, place, commit)

    def _tell(self, slot: _Slot, place: Place, commit: bool) -> None:
        slot.untold.discard(place)
        if place == _OFFSETS:
            offsets = self._group.pending.pop(slot.name, {})
            if commit:
                self._group.offsets.update(offsets)
        else:
            self._brokers.mark(place.partition, place.topic, slot.name, commit)
