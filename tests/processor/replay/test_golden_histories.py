"""Logs that were recorded once, which every version must verify; and one of each kind of damage, which it must find."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from epochfence.audit.export_manifest import read_manifest
from epochfence.audit.export_source import ExportSource
from epochfence.audit.verification.findings import FindingKind
from epochfence.audit.verification.verifier import prove
from epochfence.log.interface import LogRecord
from epochfence.protocol.admission import Parameters, check_admission
from epochfence.protocol.fold import match_row
from epochfence.protocol.partition import Partition
from epochfence.protocol.vocabulary import Cause, Reason, Verdict
from epochfence.wire.codec import NoLookup, OutputDecoder, build_event_decoders, encode_record
from epochfence.wire.routing import is_in_partition
from tests.processor.replay.golden.record import HISTORIES as HISTORY_MAKERS
from tests.support.independent.checker import check_log
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.export_damage import change_manifest, decision_in, rewrite, with_decision
from tests.support.logs.memory_archive import MemoryArchive

GOLDEN = Path(__file__).parent / "golden"
HISTORIES = sorted(path.parent for path in GOLDEN.glob("*/manifest.json"))
every_history = pytest.mark.parametrize("history", HISTORIES, ids=lambda path: path.name)


def test_there_are_histories() -> None:
    assert {path.name for path in HISTORIES} >= set(HISTORY_MAKERS)


@every_history
def test_a_golden_history_is_verified_as_on_the_day_when_it_was_recorded(history: Path) -> None:
    expected = json.loads((history / "expected.json").read_text())
    said = prove(ExportSource(history)).to_json()
    assert said["findings"] == []
    # What is said about it may be worded better one day; what it is may not change.
    for name in ("holds", "complete", "counts", "refolded", "table_calls", "undecided", "out_of_broker_order", "chain"):
        assert said[name] == expected[name], name


@every_history
def test_a_golden_history_says_its_rules_version(history: Path) -> None:
    assert history.name.startswith(f"rules-{read_manifest(history).rules_version}-")


@pytest.mark.parametrize("rules_version", [1, 2, 3, 4])
@pytest.mark.parametrize("name", ["every-row", "incident"])
def test_a_log_that_the_first_version_wrote_goes_on_here(name: str, rules_version: int) -> None:
    archive = MemoryArchive.continuing(
        ExportSource(GOLDEN / f"rules-1-{name}"), Parameters(rules_version=rules_version)
    )
    before = len(archive.decisions())
    opened = call(call_id="new", occurred_at_ms=archive.now_ms, labels={"order": "4711"})
    archive.say(opened, timeout(1, call_id="new"))
    number = archive.decisions()[-1].incarnation
    assert number is not None
    archive.say(compensation(2, call_id="new", incarnation=number))
    archive.say(result(1, call_id="new", incarnation=number))
    archive.restart()  # under the newest rules, where it was held back
    archive.say(timeout(2, Cause.OPERATOR, call_id="new"))
    said = archive.decisions()[before:]
    assert [decision.rules_version for decision in said] == [rules_version] * 4 + [4]
    assert said[-1].verdict is (Verdict.FENCE if rules_version > 1 else Verdict.REJECT)
    proof = prove(archive)
    assert (proof.findings, proof.refolded) == ([], len(archive.decisions()))
    report = check_log(archive.as_checked())
    assert report.ok, str(report)


@pytest.mark.parametrize("name", ["rules-1-every-row", "rules-2-every-row"])
def test_the_golden_history_of_every_row_has_every_row_and_every_reason_of_a_sender(name: str) -> None:
    archive = ExportSource(GOLDEN / name)
    history, facts = archive.partition(0), archive.facts
    decoders = dict(zip(facts.input_topics, build_event_decoders(archive.lookup), strict=True))
    inputs = {
        (topic, record.offset): record
        for topic in facts.input_topics
        for record in history.read(topic, *history.bounds(topic))
    }
    rows, reasons, partition = set(), set(), Partition(Parameters(retention_ms=2_000))
    for logged in history.read(facts.decisions_topic, *history.bounds(facts.decisions_topic)):
        decision = decision_in(logged)
        reasons.add(decision.reason)
        record = inputs[decision.input.topic, decision.input.offset]
        event = decoders[decision.input.topic](record.key, record.value)
        there = is_in_partition(0, record.key, facts.partition_count)
        if (
            event is not None
            and check_admission(event, record.key, there, decision.input, partition.parameters) is None
        ):
            call = partition.calls.get(event.call_id)
            rows.add(match_row(call, event, partition.parameters.max_body_bytes).number)
        partition.replay_decision(decision, event, record.key, decision.call_id, there, decision.input)
        if decision.checkpoint is not None:
            partition.end_transaction(decision.checkpoint.stream_time_ms)
            partition.commit()
    assert rows == set(range(1, 28))
    assert reasons == set(Reason) - {Reason.UNRECOGNIZED, Reason.REPAIRED}


# ---- damage: one of each kind, in copies of the incident ----------------------------------------------------------

Damage = Callable[[Path], None]
S, T, C, R = range(4)
"""Of the ghost write's decisions, which are the first of the incident: ToolCall, Timeout, Compensation, late Result."""


def decisions(change: Callable[[list[LogRecord]], object]) -> Damage:
    """Damage to `decisions`, as a function of its records."""
    return lambda directory: rewrite(directory, "decisions", change)


def edited(index: int, **fields: object) -> Damage:
    """A decision that says something else."""

    def change(records: list[LogRecord]) -> None:
        records[index] = with_decision(records[index], **fields)

    return decisions(change)


def _nonsense(records: list[LogRecord]) -> None:
    records[T] = records[T]._replace(value=b"nonsense")


def _remove(records: list[LogRecord]) -> None:
    del records[T]


def _decide_again(records: list[LogRecord]) -> None:
    records[-1] = with_decision(records[-1], input=decision_in(records[T]).input)


def _append_late(records: list[LogRecord]) -> None:
    records[T] = records[T]._replace(timestamp_ms=records[C].timestamp_ms + 60_000)


def _other_partition_count(records: list[LogRecord]) -> None:
    point = decision_in(records[C]).checkpoint
    assert point is not None
    records[C] = with_decision(records[C], checkpoint=replace(point, partition_count=8))


def _lose_a_result(directory: Path) -> None:
    rewrite(directory, "results", lambda records: records.pop(1))


def _rewrite_an_input(directory: Path) -> None:
    def change(records: list[LogRecord]) -> None:
        value = records[0].value
        assert value is not None
        records[0] = records[0]._replace(value=value.replace(b"planner", b"plunder"))

    rewrite(directory, "tool-calls", change)


def _other_head(directory: Path) -> None:
    change_manifest(directory, lambda manifest: manifest["partitions"][0]["ends_at"].update(decisions="0" * 64))


def _edit_the_table(directory: Path) -> None:
    def change(records: list[LogRecord]) -> None:
        index = max(i for i, record in enumerate(records) if record.key == b"escalated")
        record = OutputDecoder(NoLookup()).decode_record(records[index].value)
        records[index] = records[index]._replace(value=encode_record(replace(record, live_epoch=7)))

    rewrite(directory, "epoch-table", change)


K = FindingKind
DAMAGE: dict[FindingKind, Damage] = {
    K.NOT_A_DECISION: decisions(_nonsense),
    K.SEQ_GAP: decisions(_remove),
    K.CALL_SEQ_GAP: edited(C, call_seq=9),
    K.UNDECIDED_INPUT: decisions(_remove),
    K.DOUBLE_DECISION: decisions(_decide_again),
    K.MISSING_INPUT: _lose_a_result,
    K.DECISIONS_CHAIN: edited(R, reason=Reason.CLOSED),
    K.INPUTS_CHAIN: _rewrite_an_input,
    K.HEAD: _other_head,
    K.CHECKPOINT: decisions(_other_partition_count),
    K.REFOLD: edited(T, cause=None),
    K.SECOND_COMMIT: edited(R, verdict=Verdict.COMMIT, reason=Reason.NONE, committed_epoch=1),
    K.STALE_ACCEPTED: edited(R, verdict=Verdict.COMMIT, reason=Reason.NONE, committed_epoch=1),
    K.UNRELEASED_ACCEPTED: edited(T, dispatch=None),
    K.ANSWERED_EARLY: decisions(_append_late),
    K.TABLE: _edit_the_table,
}


def test_every_kind_of_damage_is_done() -> None:
    assert set(DAMAGE) == set(FindingKind) - {
        K.TORN_TRANSACTION,
        K.UNDONE_EARLY,
        K.UNDONE_TWICE,
        K.SNAPSHOT,
    }  # see test_undo_order.py and test_snapshots.py


@pytest.mark.parametrize("kind", DAMAGE, ids=str)
def test_damage_is_found_by_its_kind(kind: FindingKind, tmp_path: Path) -> None:
    directory = tmp_path / "incident"
    shutil.copytree(GOLDEN / "rules-1-incident", directory)
    DAMAGE[kind](directory)
    proof = prove(ExportSource(directory))
    assert kind in proof.findings_by_kind
    assert (proof.contradiction is None) is (kind is K.ANSWERED_EARLY)


def test_a_rewritten_copy_without_damage_is_still_sound(tmp_path: Path) -> None:
    directory = tmp_path / "incident"
    shutil.copytree(GOLDEN / "rules-1-incident", directory)
    for topic in ("decisions", "results", "epoch-table"):
        rewrite(directory, topic, lambda records: None)
    assert prove(ExportSource(directory)).to_json() == prove(ExportSource(GOLDEN / "rules-1-incident")).to_json()
