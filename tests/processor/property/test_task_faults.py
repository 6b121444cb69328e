"""The task and its recovery on a log in memory: whatever aborts, crashes or is lost, the log says the same thing.

One seed is one whole run, printed by the test's id. An independent checker reads the result.
"""

import random
from dataclasses import replace

import pytest

from epochfence.audit.verification.verifier import prove
from epochfence.engine.closed_calls_on_disk import StoredTable
from epochfence.engine.process.assignment import split_table_rewrite
from epochfence.engine.startup_recovery import Recovery
from epochfence.engine.task import PartitionTask, TaskState
from epochfence.errors import LogError
from epochfence.log.running_hash import RunningChain
from epochfence.protocol.admission import Parameters
from epochfence.protocol.partition import Partition
from epochfence.wire.codec import (
    CHECKPOINT_KEY,
    DecisionEncoder,
    NoLookup,
    OutputDecoder,
    build_event_decoders,
    encode_event,
    is_ledger_row,
)
from tests.support.independent.checker import check_log
from tests.support.logs.builders import call
from tests.support.logs.gapped_log import Seen
from tests.support.logs.generated_log import PARAMETERS, fill
from tests.support.logs.memory_log import FACTS, MemoryLog
from tests.support.logs.memory_store import MemoryStore

pytestmark = pytest.mark.once

LATE_MS = 2**60
OUTPUTS = OutputDecoder(NoLookup())


class Life:
    """A processor's life on a log: it decides, aborts, crashes and comes back, as chance has it."""

    def __init__(
        self, log: MemoryLog, seed: int, parameters: Parameters = PARAMETERS, store: MemoryStore | None = None
    ) -> None:
        self.log = log
        self.store = store
        self.copies: list[dict[bytes, bytes]] = [{}]
        self.rng = random.Random(seed)
        self.parameters = parameters
        self.task = self.start()

    def start(self) -> PartitionTask:
        decoders, stored = build_event_decoders(NoLookup()), self.stored()
        recovered = Recovery(0, self.log, FACTS, self.parameters, decoders, OUTPUTS, (0,) * 4, store=stored).run()
        assert not recovered.was_table_incomplete, "a checksum is wrong, and a rebuild would hide that"
        if recovered.rewrite is not None:
            for transaction in split_table_rewrite(recovered.rewrite):
                for key, value in transaction:
                    self.log.write_table_row(0, key, value)
                self.log.commit()
        self.task = PartitionTask(0, FACTS, self.parameters, build_event_decoders(NoLookup()), recovered.state)
        self.offer_all()
        return self.task

    def stored(self) -> StoredTable | None:
        """The table in the store, as the life before left it; sometimes it is gone, or stands where it once stood."""
        if self.store is None:
            return None
        fate = self.rng.random()
        if fate < 0.1:
            self.store.values.clear()
        elif fate < 0.3:
            self.store.values = dict(self.rng.choice(self.copies))
        self.copies.append(dict(self.store.values))
        return StoredTable(0, self.store, OUTPUTS)

    def offer_all(self) -> None:
        for number, (topic, start) in enumerate(zip(FACTS.input_topics, self.task.next_offsets, strict=True)):
            for record in self.log.read(topic, start, self.log.end_offsets[topic]):
                self.task.merge.offer(number, record.timestamp_ms, record.offset, record.key, record.value)
            self.task.merge.mark_end(number)

    def step(self) -> bool:
        decided = self.task.decide(self.rng.randint(1, 40), self.now_ms(), self.log)
        fate = self.rng.random()
        if fate < 0.3:
            return decided > 0  # the transaction goes on
        if fate < 0.7 or decided == 0:
            self.seal()
            self.log.commit()
            self.task.on_commit()
        elif fate < 0.8:
            self.abort()
        elif fate < 0.9:
            self.log.abort()  # crashed before the commit
            self.start()
        else:
            self.seal()
            self.log.commit()  # crashed after it: nobody was told
            self.lose_table()
            self.start()
        return decided > 0

    def seal(self) -> None:
        self.task.seal(self.now_ms(), self.log, with_table=self.rng.random() < 0.5)

    def abort(self) -> None:
        if self.rng.random() < 0.5:
            self.seal()
        self.log.abort()
        self.task.abort()
        self.offer_all()

    def lose_table(self) -> None:
        """Sometimes the table is gone, or stands where it stood some time ago."""
        table = self.log.topics[FACTS.table_topic]
        fate = self.rng.random()
        if fate < 0.2:
            table.clear()
        elif fate < 0.5:
            ends = [i for i, record in enumerate(table) if record.key == CHECKPOINT_KEY and record.value]
            if ends:
                del table[self.rng.choice(ends) + 1 :]

    def now_ms(self) -> int:
        return LATE_MS if self.rng.random() < 0.9 else self.rng.randrange(100_000)

    def run(self) -> None:
        while self.step():
            pass
        self.end()

    def end(self) -> None:
        """Decide what is left, and let nothing happen."""
        while self.task.decide(1_000, LATE_MS, self.log):
            pass
        self.task.seal(LATE_MS, self.log)
        self.log.commit()
        self.task.on_commit()


@pytest.mark.rotating(one_in=4)
@pytest.mark.parametrize("seed", range(16))
def test_the_log_is_right_whatever_happens(seed: int) -> None:
    log = MemoryLog()
    fill(log, seed, 600, ledgers=seed >= 12)
    life = Life(log, seed)
    life.run()
    report = check_log(log.as_checked(), merge_order=True)
    assert report.ok, str(report)
    assert not report.void, "no request came late"


@pytest.mark.rotating(one_in=4)
@pytest.mark.parametrize("seed", range(12))
def test_closed_calls_in_a_store_are_those_of_the_log(seed: int) -> None:
    """The same with a store: the log is right, and what lies in the store is what `epoch-table` holds."""
    log, store = MemoryLog(), MemoryStore()
    fill(log, seed, 600, ledgers=seed >= 8)
    life = Life(log, seed, PARAMETERS if seed % 3 else Parameters(retention_ms=2_000), store)
    life.run()
    # A store that was filled last of all still has the times of forgotten calls, up to the next transaction.
    topic = FACTS.input_topics[0]
    newest_ms = max(record.timestamp_ms for name in FACTS.input_topics for record in log.topics[name])
    log.append(topic, log.end_offsets[topic], newest_ms + 1, b"last", encode_event(call(call_id="last")))
    life.offer_all()
    life.end()
    report = check_log(log.as_checked(), merge_order=True)
    assert report.ok, str(report)
    assert not report.void, "no request came late"
    table = {record.key: record.value for record in log.topics[FACTS.table_topic]}
    del table[CHECKPOINT_KEY]
    live = {key: value for key, value in table.items() if value is not None}
    kept = {key[5:]: value for key, value in store.values.items() if key[4:5] in b"oc"}
    assert kept == live
    assert life.task.call_count == sum(not is_ledger_row(key) for key in live)
    oldest_ms = min((int.from_bytes(key[5:13], "big") for key in store.values if key[4:5] == b"t"), default=LATE_MS)
    assert oldest_ms >= life.task.stream_time_ms - life.parameters.retention_ms
    assert {record.call_id for record in life.task.unfinished_records} == {
        key[5:].decode() for key in store.values if key[4:5] == b"o"
    }


@pytest.mark.parametrize("seed", range(4))
def test_faults_change_no_decision(seed: int) -> None:
    """The decisions of a life full of faults are those of a quiet one, transaction ends apart."""
    log = MemoryLog()
    fill(log, seed, 400)
    no_forgetting = Parameters(retention_ms=2**62)
    life = Life(log, seed, no_forgetting)
    life.run()
    quiet = MemoryLog()
    fill(quiet, seed, 400)
    task = PartitionTask(
        0,
        FACTS,
        no_forgetting,
        build_event_decoders(NoLookup()),
        TaskState(Partition(no_forgetting), RunningChain(), [0] * 4),
    )
    calm = Life(quiet, seed, no_forgetting)
    calm.task = task
    calm.offer_all()
    while task.decide(1_000, 0, quiet):
        pass
    task.seal(0, quiet)
    quiet.commit()
    assert _decided(log) == _decided(quiet)


def _decided(log: MemoryLog) -> list[object]:
    decisions = []
    for record in log.topics[FACTS.decisions_topic]:
        decision = OUTPUTS.decode_decision(record.value)
        decision.decided_at_ms = 0
        decision.checkpoint = None
        decisions.append(decision)
    return decisions


def test_a_table_ahead_of_the_decisions_is_refused() -> None:
    log = MemoryLog()
    fill(log, 1, 200)
    Life(log, 1).run()
    decisions = log.topics[FACTS.decisions_topic]
    checkpoints = [i for i, r in enumerate(decisions) if OUTPUTS.decode_decision(r.value).checkpoint is not None]
    del decisions[checkpoints[-2] + 1 :]
    with pytest.raises(LogError, match=r"m\.decisions\[0\]: epoch-table ends at seq \d+, and the last"):
        Life(log, 1)


def test_unsealed_inputs_are_decided_again() -> None:
    """As a late commit leaves it: the last transaction is there without its end, and the table may be further on."""
    log = MemoryLog()
    fill(log, 1, 200)
    Life(log, 1).run()
    decisions = log.topics[FACTS.decisions_topic]
    decisions.pop()
    while OUTPUTS.peek(decisions[-1].value).checkpoint is not None:
        decisions.pop()
    there = len(decisions)
    Life(log, 1).run()
    assert len(decisions) > there
    proof = prove(Seen(log))
    assert proof.contradiction is None, proof.contradiction
    assert proof.counts["void_decisions"] > 0


def test_inputs_that_are_gone_are_refused() -> None:
    log = MemoryLog()
    fill(log, 1, 200)
    Life(log, 1).run()
    log.end_offsets[FACTS.input_topics[2]] = 3
    with pytest.raises(
        LogError, match=r"m\.results\[0\]: it ends at offset 3, but events up to offset \d+ were decided"
    ):
        Life(log, 1)


@pytest.mark.parametrize(
    "damage", ["edited", "missing", "transaction missing", "doubled", "input rewritten", "input gone"]
)
def test_damage_that_a_roll_forward_meets_is_refused(damage: str) -> None:
    log = MemoryLog()
    fill(log, 1, 300)
    Life(log, 1).run()
    log.topics[FACTS.table_topic].clear()
    decisions = log.topics[FACTS.decisions_topic]
    middle = len(decisions) // 2
    inputs = log.topics[FACTS.input_topics[2]]
    if damage == "edited":
        record = decisions[middle]
        assert record.value is not None
        said = OUTPUTS.decode_decision(record.value)
        encoder = DecisionEncoder(said.rules_version)
        body = encoder.encode_for_chain(replace(said, call_seq=said.call_seq + 1, decided_at_ms=0, checkpoint=None))
        tail = encoder.encode_trailer(said.decided_at_ms, said.checkpoint)
        decisions[middle] = record._replace(value=encoder.build_value(body, tail))
    elif damage == "missing":
        del decisions[middle]
    elif damage == "transaction missing":
        ends = [at for at, one in enumerate(decisions) if OUTPUTS.peek(one.value).checkpoint is not None]
        del decisions[ends[len(ends) // 2] + 1 : ends[len(ends) // 2 + 1] + 1]
    elif damage == "doubled":
        decisions.insert(middle, decisions[middle])
    elif damage == "input rewritten":
        inputs[5] = inputs[5]._replace(value=(inputs[5].value or b"") + b"\0")
    else:
        del inputs[5]
    why = {
        "missing": r"seq \d+ is missing",
        "transaction missing": r"seq \d+ is missing before",
        "edited": "the fold gives another decision",
    }
    with pytest.raises(LogError, match=r"m\.decisions\[0\].*" + why.get(damage, "")):
        Life(log, 1)
