"""`epochfence fold` and the reference decide thousands of adversarial lines alike, field by field."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections import Counter
from dataclasses import replace
from functools import cache
from typing import Any, NamedTuple

import pytest

from epochfence.protocol.admission import Parameters
from epochfence.protocol.ledgers import LedgerVerdict, is_ledger_decision
from epochfence.simulation.jsonl_fold import LineFold
from epochfence.wire.jsonl import encode_decision_line
from tests.support.independent.generate import RETENTION_MS, Generator
from tests.support.independent.reference import ReferencePartition
from tests.support.processes.verbs import environment

pytestmark = pytest.mark.once

SEEDS = [1, 2, 3, 4]
LINES = 4_000
ROW_FLOOR = 20
RARE_FLOOR = 5
ADMISSION = ["UNDECODABLE", "MALFORMED call_id", "MALFORMED range", "MALFORMED replay", "OVERSIZED", "EXPIRED"]
ABSENT = object()


class Decided(NamedTuple):
    """Lines, which rows and rules they were made for, and what the reference decides of them."""

    lines: list[bytes]
    rows: Counter[int | str]
    decisions: list[dict[str, Any]]


@cache
def by_the_reference(seed: int, rules_version: int = 4) -> Decided:
    generator = Generator(seed, rules_version=rules_version, by_hand=rules_version >= 4)
    reference = ReferencePartition(retention_ms=RETENTION_MS, rules_version=rules_version)
    lines = generator.lines(LINES)
    return Decided(lines, generator.rows, [reference.decide_line(line) for line in lines])


def product(
    lines: list[bytes], retention_ms: int, rules_version: int = 4, timeout_s: float = 120
) -> list[dict[str, Any]]:
    """What `epochfence fold` says of the lines, in a process of its own. It would skip a blank one."""
    lines = [line if line.removeprefix(b"\xef\xbb\xbf").strip() else b"?" for line in lines]
    command = [sys.executable, "-m", "epochfence", "fold", "--retention-ms", str(retention_ms)]
    command += ["--rules-version", str(rules_version)]
    run = subprocess.run(
        command,
        input=b"".join(line + b"\n" for line in lines),
        capture_output=True,
        env=environment(),
        timeout=timeout_s,
    )
    decisions = [json.loads(line) for line in run.stdout.split(b"\n") if line]
    poison = [decision["input"]["offset"] for decision in decisions if decision["reason"] == "UNDECODABLE"]
    said = run.stderr.decode("utf-8", "replace")
    assert run.returncode == bool(poison), said[-2_000:]
    offsets = re.findall(r"^line \d+ \(offset (\d+)\) is not a valid event: .", said, re.M)
    assert list(map(int, offsets)) == poison
    return decisions


def differences(mine: Any, theirs: Any, path: str = "") -> list[str]:
    """Every field in which two decisions differ, with both values. 1 and True differ, so do null and absent."""
    if isinstance(mine, dict) and isinstance(theirs, dict):
        names = [*mine, *(name for name in theirs if name not in mine)]
        return [d for n in names for d in differences(mine.get(n, ABSENT), theirs.get(n, ABSENT), f"{path}.{n}")]
    if type(mine) is type(theirs) and mine == theirs:
        return []
    shown = ["(absent)" if value is ABSENT else repr(value)[:200] for value in (mine, theirs)]
    return [f"{path[1:]}: reference {shown[0]}, fold {shown[1]}"]


def assert_agree(lines: list[bytes], retention_ms: int) -> None:
    reference = ReferencePartition(retention_ms=retention_ms)
    assert_decided(lines, retention_ms, [reference.decide_line(line) for line in lines])


def assert_decided(lines: list[bytes], retention_ms: int, wanted: list[dict[str, Any]], rules_version: int = 4) -> None:
    got = product(lines, retention_ms, rules_version)
    reports = []
    for number, (mine, theirs) in enumerate(zip(wanted, got, strict=False)):
        found = differences(mine, theirs)
        if found:
            reports.append(f"line {number}: {lines[number][:400]!r}\n    " + "\n    ".join(found))
    shown = "\n".join(reports[:20])
    assert not reports, f"{len(reports)} of {len(lines)} lines differ; a first difference may bring others.\n{shown}"
    assert len(got) == len(lines)


@pytest.mark.rotating(one_in=4, each="rules_version")
@pytest.mark.parametrize("rules_version", [1, 2, 3, 4])
@pytest.mark.parametrize("seed", SEEDS)
def test_fold_agrees_with_the_reference(seed: int, rules_version: int) -> None:
    lines, _, wanted = by_the_reference(seed, rules_version)
    assert_decided(lines, RETENTION_MS, wanted, rules_version)


@pytest.mark.parametrize(("seed", "rules_version"), [(1, 3), (2, 3), (3, 2)])
def test_fold_agrees_about_ledgers(seed: int, rules_version: int) -> None:
    generator = Generator(seed, rules_version=rules_version, ledgers=True)
    reference = ReferencePartition(retention_ms=RETENTION_MS, rules_version=rules_version)
    lines = generator.lines(3_000)
    assert_decided(lines, RETENTION_MS, [reference.decide_line(line) for line in lines], rules_version)
    answers = {row for row in generator.rows if str(row).startswith("ledger ")}
    assert answers == ({f"ledger {said}" for said in LedgerVerdict} if rules_version == 3 else set())


def test_rules_3_decide_events_about_calls_as_rules_2_do() -> None:
    older, newer = (LineFold(Parameters(RETENTION_MS, rules_version=version)) for version in (2, 3))
    for line in Generator(4, ledgers=True).lines(3_000):
        before, now = older.decide(line), newer.decide(line)
        assert is_ledger_decision(now) or replace(before, rules_version=3) == now


def test_fold_agrees_when_nothing_is_forgotten() -> None:
    assert_agree(Generator(99, retention_ms=2**62).lines(2_000), 2**62)


def test_fold_agrees_when_all_is_forgotten_at_once() -> None:
    assert_agree(Generator(98, retention_ms=1).lines(2_000), 1)


@pytest.mark.parametrize("seed", SEEDS)
def test_fold_agrees_where_a_partition_goes_on_under_rules_2(seed: int) -> None:
    generator = Generator(seed, rules_version=1)
    fold = LineFold(Parameters(retention_ms=RETENTION_MS, rules_version=1))
    reference = ReferencePartition(retention_ms=RETENTION_MS, rules_version=1)

    def both(line: bytes) -> dict[str, Any]:
        wanted, got = (
            reference.decide_line(line),
            json.loads(encode_decision_line(fold.decide(line), include_timestamp=False)),
        )
        assert differences(wanted, got) == [], line[:400]
        return wanted

    def say(kind: str, call_id: str, **fields: Any) -> dict[str, Any]:
        return both(json.dumps({"type": kind, "call_id": call_id, **fields}).encode())

    for line in generator.lines(1_500):
        both(line)
    for call_id, more in {"with arguments": {"arguments": "seat 12"}, "without": {}}.items():
        say("tool_call", call_id, tool="reserve", timeout_ms=1_000, **more)
        say("timeout", call_id, epoch=1)
        say("compensation", call_id, epoch=2, outcome="OK")
    fold.partition.rules_version = reference.rules_version = generator.reference.rules_version = 2
    asked = {}
    for call_id in ("with arguments", "without"):
        assert say("result", call_id, epoch=1, outcome="SUCCESS", payload="held")["orphaned_effect"]
        asked[call_id] = say("timeout", call_id, epoch=2, cause="OPERATOR")["verdict"]
    assert asked == {"with arguments": "REJECT", "without": "FENCE"}, "rules 1 dropped the arguments of one"
    for line in generator.lines(1_500):
        both(line)


def test_the_generator_is_seeded() -> None:
    assert Generator(5).lines(500) == Generator(5).lines(500)
    assert Generator(5).lines(500) != Generator(6).lines(500)


def test_the_rarer_sentences_are_hit() -> None:
    hit: Counter[str] = Counter()
    for seed in SEEDS:
        opened: set[str] = set()
        for d in by_the_reference(seed).decisions:
            dispatch = d["dispatch"] or {}
            hit[f"{d['reason']} {d['verdict']}"] += 1
            hit["third compensation key"] += dispatch.get("idempotency_key", "").endswith(":compensate:3")
            hit["evidence in a dispatch"] += dispatch.get("evidence") is not None
            hit["an orphan raises the epoch"] += d["verdict"] == "REJECT" and d["dispatch"] is not None
            hit["committed and unsettled"] += d["verdict"] == "COMMIT" and d["unsettled"]
            undone = d["cause"] == "OPERATOR" and d["status"] == "COMMITTED" and not d["unsettled"]
            hit["a reported effect is compensated"] += undone and d["verdict"] == "FENCE"
            hit["opened anew"] += d["verdict"] == "OPEN" and d["call_id"] in opened
            hit["an orphan escalates"] += (
                d["verdict"] == "REJECT" and d["status"] == "ESCALATED" and d["orphaned_effect"]
            )
            opened |= {d["call_id"]} if d["verdict"] == "OPEN" else set()
    wanted = [f"DOUBLE_COMPENSATION {verdict}" for verdict in ("COMMIT", "SETTLE", "REJECT")]
    wanted += ["third compensation key", "evidence in a dispatch", "an orphan raises the epoch", "opened anew"]
    wanted += [
        "a reported effect is compensated",
        "committed and unsettled",
        "an orphan escalates",
        "COMPENSATION_FAILED FENCE",
        "OUTCOME_UNKNOWN FENCE",
    ]
    assert not {name: hit[name] for name in wanted if hit[name] < RARE_FLOOR}


def test_every_row_and_admission_rule_is_hit(capsys: pytest.CaptureFixture[str]) -> None:
    rows: Counter[int | str] = Counter()
    for seed in SEEDS:
        rows += by_the_reference(seed, 3).rows
    with capsys.disabled():
        print("\nrows hit:", " ".join(f"{row}:{rows[row]}" for row in [*ADMISSION, *range(1, 28)]))
    too_few = {row: rows[row] for row in [*ADMISSION, *range(1, 28)] if rows[row] < ROW_FLOOR}
    assert not too_few
