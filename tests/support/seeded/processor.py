"""One life of a worker slot: the real tasks, recovery and watchdogs, and a hand that shakes.

It does what engine/process/worker.py does, step by step, on the simulated coordinators: take over the transactional id,
join the group, wait for pending offsets and for open transactions, recover; decide; commit with the group's generation;
after an abort take over again, and ask the log; give up what is asked for, leave when fenced.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Protocol

from epochfence.engine.closed_calls_on_disk import StoredTable
from epochfence.engine.process.assignment import GroupPosition, split_table_rewrite, split_table_write_back
from epochfence.engine.startup_recovery import Recovery, TableRewrite
from epochfence.engine.task import PartitionTask
from epochfence.engine.timeout_gate import REPLY_INPUTS, InputEnd
from epochfence.engine.watchdog import Watchdog, build_watchdog_timeout, has_open_epoch
from epochfence.errors import ClusterError, FencedError
from epochfence.log.interface import TopicLayout
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Event
from epochfence.protocol.seal import SealHead
from epochfence.wire.codec import NoLookup, OutputDecoder, build_event_decoders
from tests.support.logs.memory_store import MemoryStore
from tests.support.seeded.chance import Chance
from tests.support.seeded.coordinators import REQUEST_COMES, AbortableError, Group, Member, Transaction, Transactions
from tests.support.seeded.log import SeededLog

GRACE_MS = 5_000
_LOOK_EVERY_S = 2.5
_LONGEST_PAUSE_S = 8.0
_LONGEST_STANDSTILL_S = 30.0
_ASK_AGAIN_S = 0.05
_MAX_TIMEOUT_WAIT_S = 960.0
_WRITE_BACK_MAX_BYTES = 300
"""A few rows, so that a write-back has several transactions."""
CHECK_AGAIN_S = 1.0
"""So long the offsets that were sent tell whose the partitions are."""
_DECODERS = build_event_decoders(NoLookup())
_OUTPUTS = OutputDecoder(NoLookup())


class CrashedError(Exception):
    """This life is over."""


class Room(Protocol):
    """What a life sees of the cluster."""

    facts: TopicLayout
    chance: Chance
    reachable: bool
    logs: list[SeededLog]
    group: Group
    transactions: Transactions

    def now_ms(self) -> int:
        """The wall clock."""

    def say(self, event: Event) -> None:
        """Append an event."""

    def start_twin(self, slot: str) -> None:
        """Start another life of the slot, while this one goes on."""

    def restored(self, task: PartitionTask) -> None:
        """A life goes on from what the partition's log has told it."""

    def stands(self, task: PartitionTask) -> bool:
        """See Restorer: whether the log has no more than the task."""


class Life:
    """It ends with CrashedError, with FencedError or ClusterError, as the worker would, or because it is to leave."""

    def __init__(self, room: Room, slot: str, name: str, store: MemoryStore | None = None) -> None:
        self.slot, self.name = slot, name
        self.tasks: dict[int, PartitionTask] = {}
        self.wake = asyncio.Event()
        self.is_leaving = False
        self.member = Member(slot, self.wake)
        self.store = store
        """Where its closed calls lie, if not in memory."""
        self._room, self._chance = room, room.chance
        self._watchdogs: dict[int, Watchdog] = {}
        self._set_aside: dict[int, PartitionTask] = {}
        self._lost_connection = False
        self._doubtful: set[int] = set()
        """Partitions that an aborted transaction has written to, until the log has told where they stand."""
        self._damaged: set[int] = set()
        """Partitions whose table was cut under this life, until it has written the rows back."""

    async def run(self) -> None:
        """Until it is told to leave."""
        await asyncio.sleep(self._chance.delay_s(0.05))
        await self._take_over()
        await self._may_die("between taking over and joining")
        while not self.is_leaving:
            await self._room.group.join(self.member)
            await self._restore()
            await self._work()
            await self._give_up()
        self._room.group.leave(self.member)

    async def _take_over(self) -> None:
        self._producer_epoch = await self._room.transactions.take_over(self.slot)
        self._transaction = Transaction(self._room.facts, self.slot, self._producer_epoch)

    # ---- a start ----------------------------------------------------------------------------------------------------

    async def _restore(self) -> None:
        """In this order: 1. pending offsets, 2. open transactions below the high watermark, 3. the log."""
        room = self._room
        earlier, self._set_aside, self._watchdogs = self._set_aside, {}, {}
        await self.wait_for_pending_offsets()
        for number in self.member.partitions:
            if self._chance.strikes("the group's offsets are forgotten", 0.05, self.name):  # after a week of silence
                room.group.offsets[number] = GroupPosition((0,) * 4, None)
        group = dict(room.group.offsets)
        for number in self.member.partitions:
            await self.wait_for_open_transactions(number)
            log = room.logs[number]
            # Only now, and by who has the partition: another life that writes on would leave a table with a hole, and
            # that is none that Kafka would keep.
            is_ours = room.group.is_of_now(self.member)
            if is_ours and self._chance.strikes("table is older than the decisions", 0.15, self.name):
                log.age_table(self._chance.dice.randint(0, log.table_transactions))
            if is_ours:
                self._may_cut_table(log, 0.3)
            await self._may_die("before it recovers")
            try:
                task = await self._keep(earlier.get(number)) or await self._recover(number, group[number])
            except AbortableError as error:
                raise ClusterError(f"could not complete the table: {error}") from None
            self.tasks[number] = task
            self._watchdogs[number] = Watchdog(GRACE_MS, task.unfinished_records, asyncio.get_running_loop().time())
        self.wake.set()  # what came meanwhile has woken nobody

    def _may_cut_table(self, log: SeededLog, probability: float) -> bool:
        dice = self._chance.operator_dice
        if dice is None or not self._chance.faults or dice.random() >= probability:
            return False
        log.cut_table(dice.random())
        self._chance.note(f"the table of partition {log.number} loses its oldest records")
        return True

    async def _keep(self, task: PartitionTask | None) -> PartitionTask | None:
        if task is None:
            return None
        await self.wait_for_open_transactions(task.partition_id)
        if not self.is_unchanged(task):
            return None
        self._chance.counts["a partition is kept through a rebalance"] += 1
        task.abort()
        self._room.restored(task)
        return task

    def is_unchanged(self, task: PartitionTask) -> bool:
        """Whether nobody else has written to a partition from before the rebalance."""
        return self._room.stands(task)

    async def _recover(self, number: int, group: GroupPosition) -> PartitionTask:
        room = self._room
        await self.wait_for_open_transactions(number)
        stored = None if self.store is None else StoredTable(number, self.store, _OUTPUTS)
        recovered = Recovery(
            number,
            room.logs[number],
            room.facts,
            Parameters(),
            _DECODERS,
            _OUTPUTS,
            group.offsets,
            store=stored,
            group_seq=group.checkpoint_seq,
        ).run()
        if recovered.was_table_incomplete:
            self._chance.counts["an incomplete table is rebuilt"] += 1
            if not (room.logs[number].was_table_cut or self._chance.counts[REQUEST_COMES]):
                self._chance.problem(f"the table of partition {number} counts as incomplete, and has lost nothing")
        task = PartitionTask(number, room.facts, Parameters(), _DECODERS, recovered.state)
        room.restored(task)
        if recovered.rewrite is not None:
            await self._complete_table(task, recovered.rewrite)
        return task

    async def wait_for_pending_offsets(self) -> None:
        """As a read_committed consumer that asks for the group's offsets."""
        await self._until(lambda: not any(self._has_pending(number) for number in self.member.partitions))

    def _has_pending(self, number: int) -> bool:
        return any(number in offsets for offsets in self._room.group.pending.values())

    async def wait_for_open_transactions(self, number: int) -> None:
        """As one that reads up to the high watermark."""
        await self._until(lambda: not self._room.logs[number].has_open)

    async def _until(self, come: Callable[[], bool]) -> None:
        while not come():
            await asyncio.sleep(_ASK_AGAIN_S)

    async def _complete_table(self, task: PartitionTask, rewrite: TableRewrite) -> None:
        # In the order of their names: the same texts have other hashes in another process.
        rewrite = TableRewrite(dict(sorted(rewrite.records.items())), rewrite.checkpoint, rewrite.checksum)
        for rows in split_table_rewrite(rewrite):
            for key, value in rows:
                self._transaction.write_table_row(task.partition_id, key, value)
            await self._commit([task])

    # ---- once around ------------------------------------------------------------------------------------------------

    async def _work(self) -> None:
        while not (self.is_leaving or self.member.must_join or self.member.is_out or self.member.is_fenced):
            await self._wait()
            await self._may_die("before it decides")
            try:
                await self._settle_doubts()
                await self._write_damaged_tables_back()
                await self._decide()
                if self._has_uncommitted and self._chance.dice.random() < 0.8:
                    await self._end_transaction(with_table=self._chance.dice.random() < 0.3)
                elif self._is_table_behind and not self._has_uncommitted:
                    await self._end_transaction(with_table=True)
            except AbortableError as error:
                await self._abort(str(error))
            self._look()

    @property
    def _has_uncommitted(self) -> bool:
        return any(task.has_uncommitted for task in self.tasks.values())

    @property
    def _is_table_behind(self) -> bool:
        return any(task.is_table_behind for task in self.tasks.values())

    async def _wait(self) -> None:
        if self._is_table_behind:
            self.wake.set()  # it is written though nothing comes any more
        if not self._has_uncommitted and not self.wake.is_set():
            if any(has_open_epoch(record) for task in self.tasks.values() for record in task.unfinished_records):
                timer = asyncio.get_running_loop().call_later(_LOOK_EVERY_S, self.wake.set)
                await self.wake.wait()
                timer.cancel()
            else:
                await self.wake.wait()  # nothing that a watchdog could look for
        self.wake.clear()
        await asyncio.sleep(self._chance.delay_s(0.01))

    async def _decide(self) -> None:
        for task in self.tasks.values():
            self._fetch(task)
            while task.decide(self._chance.dice.randint(1, 20), self._room.now_ms(), self._transaction):
                await self._may_die("between two decisions")
                if self._chance.dice.random() < (0.9 if self._chance.tears else 0.5):
                    if not self._transaction.added:
                        await self._send_offsets(self.tasks.values())
                    await self._flush()

    def _fetch(self, task: PartitionTask) -> None:
        """What an answer of a broker holds: all of a topic's new records, some, or none yet."""
        log = self._room.logs[task.partition_id]
        ends = {}
        for number, topic in enumerate(self._room.facts.input_topics):
            position, end = task.merge.get_position(number), log.fetch_stable_offset(topic)
            if position < end and self._chance.strikes("fetch delayed", 0.04):
                task.merge.clear_end(number)
                self.wake.set()
                continue
            for record in log.read(topic, position, end) if position < end else ():
                task.merge.offer(number, record.timestamp_ms, record.offset, record.key, record.value)
                if self._chance.strikes("fetch cut short", 0.02):
                    self.wake.set()
                    break
            else:
                task.merge.mark_end(number)
                if number in REPLY_INPUTS:
                    ends[number] = InputEnd(end, log.bounds(topic).high_watermark)
        task.timeout_gate.update(ends, asyncio.get_running_loop().time(), _MAX_TIMEOUT_WAIT_S)
        if task.timeout_gate.waiting_since_s is not None:
            self._chance.counts["a timeout waits for hidden answers"] += 1

    def _look(self) -> None:
        loop = asyncio.get_running_loop()
        for number, watchdog in self._watchdogs.items():
            for record in watchdog.poll_due(loop.time(), self.tasks[number].stream_time_ms):
                if self._room.reachable:
                    self._room.say(build_watchdog_timeout(record, self.name, self._room.now_ms()))

    # ---- a table that is cut meanwhile ------------------------------------------------------------------------------

    async def _write_damaged_tables_back(self) -> None:
        if self._chance.cuts_running_tables and self._room.group.is_of_now(self.member):
            self._damaged |= {number for number in self.tasks if self._may_cut_table(self._room.logs[number], 0.05)}
        for number in sorted(self._damaged & self.tasks.keys()):
            if self._has_uncommitted or self._is_table_behind:
                await self._end_transaction(with_table=True)
            if await self._write_table_back(self.tasks[number]):
                self._damaged.remove(number)
                await self._check_written_table(number)

    async def _write_table_back(self, task: PartitionTask) -> bool:
        """Return False if the log does not end with this task's last decision."""
        await self.wait_for_open_transactions(task.partition_id)
        last = self._room.logs[task.partition_id].last_record(self._room.facts.decisions_topic)
        checkpoint = last and _OUTPUTS.peek(last.value).checkpoint
        if checkpoint is None or SealHead(checkpoint.seq, checkpoint.chain.decisions) != task.committed_head:
            return False
        for rows in split_table_write_back(task, checkpoint, lambda: _WRITE_BACK_MAX_BYTES):
            for key, value in rows:
                self._transaction.write_table_row(task.partition_id, key, value)
            await self._commit([task])
        return True

    async def _check_written_table(self, number: int) -> None:
        """A worker without a copy must now load the table as it is, because the events may have expired."""
        room = self._room
        await self.wait_for_open_transactions(number)
        if not room.group.is_of_now(self.member) or self._chance.counts[REQUEST_COMES]:
            return  # the next owner's operator may have cut it again, or a late request has torn a transaction
        self._chance.counts["a cut table is written back"] += 1
        loaded = Recovery(number, room.logs[number], room.facts, Parameters(), _DECODERS, _OUTPUTS, (0,) * 4).run()
        if loaded.rewrite is not None:
            self._chance.problem(f"the table of partition {number} was written back, and still needs a rebuild")

    # ---- transactions -----------------------------------------------------------------------------------------------

    async def _end_transaction(self, *, with_table: bool) -> None:
        """1. Seal. 2. Commit: it happens, or not, and its answer may come late or never. 3. Tell the tasks.

        `with_table` False: a short transaction, which leaves the table for later.
        """
        if self._chance.strikes("abort before the seal", 0.03):
            raise AbortableError("a record was refused")
        tasks = [one for one in self.tasks.values() if one.has_uncommitted or (with_table and one.is_table_behind)]
        for task in tasks:
            task.seal(self._room.now_ms(), self._transaction, with_table=with_table)
        await self._may_die("between seal and commit")
        if not self._room.reachable:
            await asyncio.sleep(_LOOK_EVERY_S)
            raise AbortableError("the cluster is away")
        if self._chance.strikes("abort after the seal", 0.03):
            raise AbortableError("a record was refused")
        await self._commit(tasks)
        await self._may_die("between the commit and its answer")
        for task in self.tasks.values():
            ended = task.on_commit().table_changes
            self._watchdogs[task.partition_id].observe(ended.changed.values(), asyncio.get_running_loop().time())
            self._watchdogs[task.partition_id].remove_expired(ended.expired)

    async def _flush(self) -> None:
        await self._room.transactions.flush(self._transaction)

    async def _send_offsets(self, tasks: Iterable[PartitionTask]) -> None:
        self._checked_s = asyncio.get_running_loop().time()
        offsets = {task.partition_id: GroupPosition(task.next_offsets, task.committed_head.seq) for task in tasks}
        await self._room.transactions.send_offsets(self._transaction, self.member, offsets)

    async def _commit(self, tasks: list[PartitionTask]) -> None:
        room, chance = self._room, self._chance
        await self._send_offsets(tasks)
        await self._may_die("between its offsets and its commit", 4)
        await self._flush()
        if asyncio.get_running_loop().time() - self._checked_s > CHECK_AGAIN_S:
            await self._send_offsets(tasks)
        if chance.strikes("commit delayed, and nobody left to hear of it", 0.02):
            asyncio.get_running_loop().call_later(chance.delay_s(0.5), self._commit_if_not_fenced, self._producer_epoch)
            raise CrashedError
        if chance.strikes("commit without an answer", 0.03):
            asyncio.get_running_loop().call_later(chance.delay_s(0.5), self._commit_if_not_fenced, self._producer_epoch)
            await asyncio.sleep(chance.delay_s(0.5))
            raise AbortableError("nobody answers")
        room.transactions.end(self.slot, self._producer_epoch, commit=True)
        if chance.strikes("connection lost in a commit", 0.3 if chance.tears else 0.08, self.name):
            room.transactions.hold(self.slot, commit=True)
            self._lost_connection = not chance.tears
        await self._next_transaction()

    async def _next_transaction(self) -> None:
        if self._lost_connection:
            await self._take_over()  # or else the request that is held up could end the next transaction
            self._lost_connection = False
        self._transaction = Transaction(self._room.facts, self.slot, self._producer_epoch)

    def _commit_if_not_fenced(self, producer_epoch: int) -> None:
        try:
            self._room.transactions.end(self.slot, producer_epoch, commit=True)
            self._chance.note(f"{self.name}: its delayed commit arrived")
        except (FencedError, ClusterError):
            self._chance.note(f"{self.name}: its delayed commit was refused")

    async def _abort(self, why: str) -> None:
        """Another producer takes over, and the log is asked what it has of the transaction. Raises FencedError."""
        self._chance.note(f"{self.name}: aborts, {why}")
        self._doubtful |= self._transaction.written_to & self.tasks.keys()
        if self._transaction.added:
            with suppress(ClusterError):  # it is ended already, and the next producer does not mind
                self._room.transactions.end(self.slot, self._producer_epoch, commit=False)
            if self._chance.strikes("connection lost in an abort", 0.1, self.name):
                self._room.transactions.hold(self.slot, commit=False)
        await self._take_over_after_an_abort()
        for task in self.tasks.values():
            task.abort()
        self.wake.set()

    async def _take_over_after_an_abort(self) -> None:
        await self._take_over()

    async def _settle_doubts(self) -> None:
        """Restore the partitions of which the log has more than their tasks. Raises AbortableError."""
        for number in sorted(self._doubtful):
            await self.wait_for_open_transactions(number)
            if not self._room.stands(self.tasks[number]):
                self._chance.counts["the log has a part of an aborted transaction"] += 1
                await self.wait_for_pending_offsets()
                self.tasks[number] = await self._recover(number, self._room.group.offsets[number])
                self._watchdogs[number].observe(
                    self.tasks[number].unfinished_records, asyncio.get_running_loop().time()
                )
            self._doubtful.discard(number)

    async def _give_up(self) -> None:
        """What is revoked: commit what is decided, or abort. What is lost: abort."""
        try:
            if self.member.is_out:
                raise AbortableError("the partitions are lost")
            await self._settle_doubts()
            if self._has_uncommitted or self._is_table_behind:
                await self._end_transaction(with_table=True)
        except AbortableError as error:
            await self._abort(str(error))
        self._set_aside = self.tasks
        self.tasks, self._watchdogs, self._doubtful = {}, {}, set()

    async def _may_die(self, where: str, times: int = 1) -> None:
        """Here it crashes, or stands still and goes on as if nothing had happened: perhaps another took over."""
        chance, name = self._chance, f"{self.name} {where}"
        if chance.strikes("processor crashes", 0.012 * times, name):
            raise CrashedError
        if chance.strikes("processor becomes a zombie", 0.006 * times, name):
            self._room.start_twin(self.slot)
            await asyncio.sleep(chance.dice.uniform(0, _LONGEST_PAUSE_S))
        elif chance.strikes("processor stands still", 0.006 * times, name):
            self._room.group.falls_silent(self.member)
            await asyncio.sleep(chance.dice.uniform(0, _LONGEST_STANDSTILL_S))
            self._room.group.speaks(self.member)
