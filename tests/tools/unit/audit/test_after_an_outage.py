"""What the audit tells an operator who clears an outage."""

import json
from functools import partial

import pytest
from pydantic import TypeAdapter

from epochfence.audit.render.messages import explain_decision, format_alert
from epochfence.audit.report_builder import make_report
from epochfence.audit.search import find_calls
from epochfence.audit.time_ranges import TimeRange, format_timestamp
from epochfence.cli.decisions import format_decision_warnings
from epochfence.operations.resolving import describe_conflict
from epochfence.protocol.vocabulary import Orphans, Outcome
from epochfence.stories import Story
from epochfence.wire.event_ids import ReasonCode, build_event_id
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.memory_archive import NAMES, MemoryArchive
from tests.support.processes.audit_verb import run_audit


@pytest.fixture
def archive():
    return MemoryArchive()


@pytest.fixture
def audit(monkeypatch, capfd, archive):
    return partial(run_audit, monkeypatch, capfd, archive)


def give_up(archive, call_id, **terms):
    """Returns the fields by which an answer names the call."""
    names = {"call_id": call_id, "incarnation": len(archive.topics[NAMES[0]])}
    archive.say(call(call_id=call_id, occurred_at_ms=archive.now_ms, **terms))
    archive.say(timeout(1, call_id=call_id))
    return names


def escalate(archive, call_id):
    names = give_up(archive, call_id, max_epochs=2)
    archive.say(compensation(2, Outcome.FAILED, **names))
    return names


@pytest.mark.parametrize("orphans", [Orphans.REPORT, Orphans.COMPENSATE])
def test_a_late_error_is_not_called_an_effect(archive, audit, orphans):
    names = give_up(archive, "order", orphans=orphans)
    archive.say(compensation(2, **names))
    since_ms = archive.now_ms + 1
    archive.say(result(1, Outcome.UNKNOWN, **names))

    late = archive.decisions()[-1]
    for text in (explain_decision(late), format_decision_warnings(late), describe_conflict(late)):
        assert "possible" in text
    report = " ".join(audit("report", "--calls").out.split())
    for claim in ("a late effect", "report an effect", "a success came", "an effect came"):
        assert claim not in report
    assert make_report(archive, within=TimeRange(since_ms)).groups[0].reason.startswith("a late error")


def test_a_report_since_a_time_counts_older_calls_that_are_still_escalated(archive, audit):
    escalate(archive, "old")
    retried, closed = escalate(archive, "retried"), escalate(archive, "closed")
    archive.now_ms += 3_600_000
    since = "--since", "1970-01-01T01:00:00Z"
    assert audit("report", *since).out.startswith("3 calls of reserve have an effect that may still stand")

    archive.say(compensation(2, Outcome.FAILED, execution_id="again", **retried))
    archive.say(compensation(2, **closed))
    escalate(archive, "new")

    text = " ".join(audit("report", *since).out.split())
    assert text.startswith("3 calls of reserve have an effect that may still stand. That includes 1 escalated before")
    values = json.loads(audit("report", *since, "--json").out)
    assert (values["may_still_stand"]["count"], values["escalated_before_range"]["count"]) == (2, 1)
    assert audit("report", *since, "--until", "1970-01-02T00:00:00Z").out.startswith("2 calls")


@pytest.mark.parametrize("text", [(), ("reserve",)])
def test_one_command_lists_pending_and_escalated_undos(archive, audit, text):
    escalate(archive, "escalated")
    give_up(archive, "pending")
    archive.say(compensation(2, **give_up(archive, "undone")))
    archive.say(call(call_id="running", occurred_at_ms=archive.now_ms))

    lines = audit("find", *text, "--unresolved", "--json", "--limit", "2").out.splitlines()
    assert [json.loads(line)["call_id"] for line in lines] == ["escalated", "pending"]


def test_the_advice_is_a_dry_run():
    advice = format_alert({"charge": 2}, {})
    assert advice.endswith("`epochfence resolve --tool charge`")
    assert "--ids" in advice


def test_a_failing_undo_has_the_time_of_its_last_attempt(archive, audit):
    names = escalate(archive, "order")
    archive.now_ms += 300_000
    archive.say(compensation(2, Outcome.FAILED, execution_id="again", **names))

    assert (
        f"last undo    failed {format_timestamp(archive.decisions()[-1].input.timestamp_ms)}"
        in audit("find", "order").out
    )
    assert b"undo_failed_at_ms" not in TypeAdapter(Story).dump_json(find_calls(archive, "order").summaries[0])
    archive.say(compensation(2, **names))
    assert "last undo" not in audit("find", "order").out


def test_the_overview_tells_an_operator_from_an_undo(archive):
    archive.say(compensation(2, **escalate(archive, "undo")))
    for why in (ReasonCode.UNDONE_BY_HAND, ReasonCode.KEPT):
        signed = build_event_id(why, "0" * 32, "operator ann")
        archive.say(compensation(2, event_id=signed, execution_id=why.value, **escalate(archive, why.name)))

    groups = [group for group in make_report(archive).groups if group.state != "needs a person"]
    assert {group.example for group in groups if group.reason.endswith("closed by an operator")} == {
        "UNDONE_BY_HAND",
        "KEPT",
    }
    assert len(groups) == 3
