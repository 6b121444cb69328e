"""The Trace builder for users' tests says the same as a file for `simulate`."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from epochfence.errors import UsageError
from epochfence.protocol.vocabulary import Cause, Orphans, Policy, Reason, Verdict
from epochfence.simulation.controls import Control
from epochfence.simulation.traces import ALL_TRACES, get_trace
from epochfence.testing import Trace

LATE = Trace("late").call("7", tool="refund").timeout().success(epoch=1).compensated(epoch=2)


def test_a_late_success_holds_with_the_fence_and_not_without() -> None:
    assert LATE.fenced.holds
    assert LATE.fenced.failures == ()
    unfenced = LATE.check("no-fence")
    assert not unfenced.holds
    assert any("ghost write" in why for why in unfenced.failures)
    assert unfenced.failures == LATE.check(Control.NO_FENCE).failures
    assert LATE.fenced.last_writer_is_broken
    assert "PROPERTY OK" in str(LATE.fenced)
    assert "PROPERTY FAIL: " in str(unfenced)


def test_the_decisions_are_those_of_the_fold() -> None:
    decided = [(one.verdict, one.reason) for one in LATE.fenced.decisions]
    assert decided == [
        (Verdict.OPEN, Reason.NONE),
        (Verdict.FENCE, Reason.NONE),
        (Verdict.REJECT, Reason.STALE_EPOCH),
        (Verdict.COMMIT, Reason.NONE),
    ]


def test_everything_that_can_be_said() -> None:
    trace = (
        Trace("all")
        .call("7", tool="t", arguments=b"\xff", idempotency_key="k", policy=Policy.REPLAY, orphans=Orphans.COMPENSATE)
        .timeout(cause=Cause.WATCHDOG)
        .unknown(epoch=2, payload="who knows", execution_id="u")
        .failure(epoch=3)
        .timeout(epoch=4, cause=Cause.CANCELLED)
        .compensation_failed(epoch=5)
        .call("8", tool="t", timeout_ms=5, max_epochs=2)
        .success(epoch=1)
        .success(epoch=None, call_id="7")
        .compensated(epoch=6, call_id="7", execution_id="c")
    )
    reasons = [(one.call_id, one.verdict.value, one.reason.value, one.live_epoch) for one in trace.fenced.decisions]
    assert reasons == [
        ("7", "OPEN", "NONE", 1),
        ("7", "FENCE", "NONE", 2),
        ("7", "FENCE", "OUTCOME_UNKNOWN", 3),
        ("7", "FENCE", "OUTCOME_UNKNOWN", 4),
        ("7", "FENCE", "NONE", 5),
        ("7", "FENCE", "COMPENSATION_FAILED", 6),
        ("8", "OPEN", "NONE", 1),
        ("8", "COMMIT", "NONE", 1),
        ("7", "REJECT", "MALFORMED", 7),
        ("7", "REJECT", "STALE_EPOCH", 7),
    ]
    assert trace.fenced.holds


def test_an_answer_that_is_delivered_twice_is_one_execution() -> None:
    once = Trace("twice").call("7", tool="t").timeout().compensated(epoch=2, execution_id="a")
    assert once.compensated(epoch=2, execution_id="a").fenced.decisions[-1].reason is Reason.DUPLICATE
    assert once.compensated(epoch=2).fenced.decisions[-1].reason is Reason.DOUBLE_COMPENSATION


def test_to_json_lines_and_back(tmp_path: Path) -> None:
    assert Trace.from_jsonl("late", LATE.to_jsonl()) == LATE
    LATE.write(tmp_path / "late")
    assert Trace.read(tmp_path / "late") == LATE
    assert LATE.to_jsonl().count(b"\n") == 4


@pytest.mark.parametrize("built_in", ALL_TRACES, ids=[trace.name for trace in ALL_TRACES])
def test_a_built_in_trace_is_judged_as_simulate_does(built_in: object) -> None:
    lines = get_trace(built_in.name)  # type: ignore[attr-defined]
    trace = Trace.from_jsonl(lines.name, b"".join(line + b"\n" for line in lines.lines), allow_undecodable=True)
    assert trace.lines == lines.lines
    assert trace.fenced.holds


def test_a_trace_read_from_lines_goes_on_with_its_newest_call() -> None:
    more = Trace.from_jsonl("x", LATE.to_jsonl() + b"no event\n", allow_undecodable=True).timeout(epoch=2)
    assert more.fenced.decisions[-1].call_id == "7"


@pytest.mark.parametrize(
    ("say", "why"),
    [
        (
            lambda trace: trace.timeout(cause="DEADLIN"),
            "invalid timeout: cause must be one of DEADLINE, CANCELLED",
        ),
        (lambda trace: trace.timeout(epoch="one"), "epoch must be a 64-bit integer"),
        (lambda trace: trace.call("8", tool="t", policy="REPLAI"), "policy must be one of COMPENSATE, REPLAY"),
        (lambda trace: trace.call("8", tool="t", arguments=12), "arguments must be a string, a JSON"),
        (lambda trace: trace.success(1, payload=12), "payload must be a string, a JSON"),
        (lambda trace: trace.success(1, execution_id=b"a"), "execution_id must be a string"),
    ],
)
def test_an_impossible_event_is_refused_where_it_is_built(say: Callable[[Trace], Trace], why: str) -> None:
    with pytest.raises(UsageError, match=why):
        say(LATE)


def test_a_file_with_a_typo_is_refused_by_its_line(tmp_path: Path) -> None:
    file = tmp_path / "late.jsonl"
    file.write_bytes(LATE.to_jsonl().replace(b'"cause"', b'"caus"'))
    with pytest.raises(UsageError, match=r"late\.jsonl: line 2 is not a valid event: timeout has no field caus"):
        Trace.read(file)
    assert Trace.read(file, allow_undecodable=True).fenced.decisions[1].reason is Reason.UNDECODABLE


def test_a_trace_without_a_call_is_refused() -> None:
    with pytest.raises(UsageError, match=r"has no call yet: begin with \.call"):
        Trace("empty").timeout()
    crossing = Trace("crossing").timeout(call_id="7").call("7", tool="t")
    assert crossing.fenced.decisions[-1].reason is Reason.FENCED_BEFORE_OPEN


def test_a_control_that_there_is_not() -> None:
    with pytest.raises(UsageError, match="unknown control 'no-fences': choose one of no-fence, "):
        LATE.check("no-fences")
