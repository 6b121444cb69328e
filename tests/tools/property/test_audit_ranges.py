"""A sound log that is cut off at the front, anywhere: the audit says so, calls nothing wrong, and finds damage."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace

import pytest

from epochfence.audit.archive import Extent
from epochfence.audit.verification.findings import CLAIMS, FindingKind
from epochfence.audit.verification.verifier import prove
from epochfence.log.interface import LogRecord
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Reason, Verdict
from epochfence.wire.codec import DecisionEncoder, NoLookup, OutputDecoder, encode_checkpoint
from tests.support.logs.generated_log import GeneratedArchive
from tests.support.logs.memory_log import FACTS

DECISIONS, TABLE = FACTS.decisions_topic, FACTS.table_topic
SEEDS = range(5)
EVENTS = 700
LOGS = {seed: GeneratedArchive(seed, EVENTS, ledgers=seed >= 3) for seed in SEEDS}
every_seed = pytest.mark.parametrize("seed", SEEDS)


def _copy(seed: int) -> GeneratedArchive:
    """Of one of the logs, so that it can be cut and damaged."""
    made = object.__new__(GeneratedArchive)
    made.__dict__.update(LOGS[seed].__dict__, begin_at={})
    made.log = type(made.log)()
    made.log.topics = {name: list(records) for name, records in LOGS[seed].log.topics.items()}
    made.log.end_offsets = dict(LOGS[seed].log.end_offsets)
    return made


def _decision(record: LogRecord) -> Decision:
    return OutputDecoder(NoLookup()).decode_decision(record.value)


def _cuts(seed: int) -> list[int]:
    """A dozen indexes of decisions."""
    count = len(LOGS[seed].log.topics[DECISIONS])
    return sorted(random.Random(seed).sample(range(1, count - 60), 12))


def _begin_at(archive: GeneratedArchive, index: int) -> int:
    """Let the checkpoint before a decision be known, as of an exported range. Returns the seq that it stands at."""
    records = archive.log.topics[DECISIONS]
    while index and (checkpoint := _decision(records[index - 1]).checkpoint) is None:
        index -= 1
    assert index
    archive.begin_at = {DECISIONS: records[index].offset}
    assert checkpoint is not None
    for position in checkpoint.inputs:
        archive.begin_at[position.topic] = position.next_offset
    archive.partitions = {0: Extent(begins_after=checkpoint)}
    return checkpoint.seq


@every_seed
def test_the_whole_log_is_sound(seed: int) -> None:
    proof = prove(LOGS[seed])
    assert (proof.findings, proof.complete) == ([], True)
    assert proof.refolded == proof.counts["decisions"] == EVENTS


@every_seed
def test_decisions_that_were_deleted_at_the_front_are_told_and_are_no_damage(seed: int) -> None:
    for index in _cuts(seed):
        archive = _copy(seed)
        archive.begin_at[DECISIONS] = archive.log.topics[DECISIONS][index].offset
        proof = prove(archive)
        assert proof.findings == [], index
        assert [words for words in proof.unverified if "is verified after seq" in words]
        assert proof.table_calls > 0 or index > EVENTS // 2
        assert proof.refolded > 0


@every_seed
def test_a_range_that_begins_after_a_checkpoint_is_verified_from_there(seed: int) -> None:
    for index in _cuts(seed):
        archive = _copy(seed)
        begun_after = _begin_at(archive, index)
        proof = prove(archive)
        assert proof.findings == [], index
        assert proof.counts["decisions"] == EVENTS - begun_after
        assert proof.counts["inputs"] == EVENTS - begun_after
        assert not proof.complete
        assert f"m.decisions[0] is verified after seq {begun_after} only" in proof.unverified[0]
        assert {proof.verdict_on(claim) for claim in CLAIMS} == {"part"}


@every_seed
def test_most_calls_that_were_opened_in_the_range_are_folded_again(seed: int) -> None:
    archive = _copy(seed)
    _begin_at(archive, EVENTS // 3)
    first = archive.begin_at[FACTS.input_topics[0]]
    within = [
        decision
        for record in archive.read(DECISIONS, 0, 2**40)
        if (decision := _decision(record)).incarnation is not None and decision.incarnation >= first
    ]
    assert len(within) > 20
    assert prove(archive).refolded >= len(within)


Forge = Callable[[Decision], Decision | None]


def _other_verdict(decision: Decision) -> Decision | None:
    return replace(decision, verdict=Verdict.SETTLE) if decision.verdict is Verdict.COMMIT else None


def _other_reason(decision: Decision) -> Decision | None:
    return replace(decision, reason=Reason.CLOSED) if decision.reason is Reason.STALE_EPOCH else None


def _other_epoch(decision: Decision) -> Decision | None:
    return replace(decision, live_epoch=decision.live_epoch + 1) if decision.call_seq == 1 else None


@pytest.mark.parametrize("forge", [_other_verdict, _other_reason, _other_epoch])
@every_seed
def test_a_decision_forged_within_the_range_breaks_the_chain(seed: int, forge: Forge) -> None:
    archive = _copy(seed)
    _begin_at(archive, EVENTS // 2)
    records = archive.log.topics[DECISIONS]
    for index in range(len(records) - 1, 0, -1):
        forged = forge(_decision(records[index]))
        if forged is not None and records[index].offset >= archive.begin_at[DECISIONS]:
            break
    else:
        pytest.skip("this seed has no such decision in the range")
    encoder = DecisionEncoder()
    body = encoder.encode_for_chain(replace(forged, decided_at_ms=0, checkpoint=None))
    records[index] = records[index]._replace(
        value=encoder.build_value(body, encoder.encode_trailer(0, forged.checkpoint))
    )
    found = prove(archive)
    assert found.findings_by_kind[FindingKind.DECISIONS_CHAIN] == 1
    assert found.contradiction is not None


@every_seed
def test_an_opening_that_is_missing_within_the_range_is_found(seed: int) -> None:
    archive = _copy(seed)
    _begin_at(archive, EVENTS // 3)
    records = archive.log.topics[DECISIONS]
    within = [i for i, record in enumerate(records) if record.offset >= archive.begin_at[DECISIONS]]
    index = next(i for i in within[5:] if _decision(records[i]).verdict is Verdict.OPEN)
    del records[index]
    kinds = set(prove(archive).findings_by_kind)
    assert {FindingKind.SEQ_GAP, FindingKind.UNDECIDED_INPUT} <= kinds


def test_a_missing_first_decision_is_damage_where_no_record_was_deleted() -> None:
    archive = _copy(0)
    del archive.log.topics[DECISIONS][0]
    assert prove(archive).findings[0].kind is FindingKind.SEQ_GAP


def test_the_unsealed_rest_of_the_last_transaction_is_void() -> None:
    archive = _copy(0)
    records = archive.log.topics[DECISIONS]
    index = max(i for i, record in enumerate(records[:-1]) if _decision(record).checkpoint is None)
    archive.begin_at[DECISIONS] = records[index].offset
    del records[index + 1 :]
    proof = prove(archive, at_rest=False)
    assert proof.counts["void_decisions"] == 1
    assert not proof.complete


def test_a_table_that_stands_where_no_transaction_ends_is_found() -> None:
    archive = _copy(0)
    torn = next(d for r in archive.log.topics[DECISIONS] if (d := _decision(r)).seq > 100 and d.checkpoint is None)
    last = max(i for i, r in enumerate(archive.log.topics[TABLE]) if r.key == b"\0checkpoint")
    record = archive.log.topics[TABLE][last]
    stood = OutputDecoder(NoLookup()).decode_checkpoint(record.value)
    archive.log.topics[TABLE][last] = record._replace(value=encode_checkpoint(replace(stood, seq=torn.seq)))
    assert "no transaction ends at its seq" in prove(archive).findings[0].detail
