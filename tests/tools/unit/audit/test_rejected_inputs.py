"""The audit, `watch` and the processor's log name misconfigured senders, and the successes that they have lost."""

import json
from dataclasses import replace
from itertools import product

import pytest
from structlog.testing import capture_logs

from epochfence.audit.escalated_calls import EscalatedCalls
from epochfence.audit.live_sources import FileSource
from epochfence.audit.rejected_inputs import fetch_offset_ranges
from epochfence.audit.rejected_successes import EffectState, read_rejections
from epochfence.clients.alert_receivers import encode_alert_json
from epochfence.engine.rejection_log import INTERVAL_S, RejectionLog
from epochfence.log.rejections import MAX_KINDS, RejectionKind
from epochfence.operations.watch import AlertDispatcher
from epochfence.operations.watch_rejections import RejectionWatcher
from epochfence.protocol.events import build_state_query_event
from epochfence.protocol.vocabulary import Action, Orphans, Outcome
from epochfence.stories import Story
from epochfence.system.clock import wall_clock_ms
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.file_clock import FastLog
from tests.support.logs.memory_archive import MemoryArchive
from tests.support.processes.audit_verb import run_audit

OPEN = call(orphans=Orphans.COMPENSATE)
UNDONE = (OPEN, timeout(1), compensation(2))
LOST = result(1, incarnation=99, execution_id="lost")


def log_of(*events):
    archive = MemoryArchive()
    for event in events:
        archive.say(event)
    return archive


def rejections(archive):
    return read_rejections(archive, fetch_offset_ranges(archive))


@pytest.mark.parametrize(
    ("event", "reason", "sender", "fix"),
    [
        (b"\0\0\0\0\1abc", "UNDECODABLE", "", "schema_registry_url"),
        (call(call_id="8", timeout_ms=0), "MALFORMED", "planner", "ranges"),
        (call(call_id="8", occurred_at_ms=-(10**9)), "EXPIRED", "planner", "occurred_at_ms"),
        (result(1, payload=bytes(300_000)), "OVERSIZED", "gateway", "max_body_bytes"),
        (result(5), "FUTURE_EPOCH", "gateway", "epoch"),
        (compensation(1), "WRONG_SPEAKER", "gateway", "CALL dispatch"),
        (result(1, call_id="8"), "UNKNOWN_CALL", "gateway", "topic_prefix"),
        (LOST, "WRONG_INCARNATION", "gateway", "incarnation"),
    ],
)
def test_each_reason_comes_with_its_sender_and_its_fix(event, reason, sender, fix):
    (group,) = rejections(log_of(OPEN, event)).groups.values()
    assert (group.kind.reason, group.kind.sender, fix in group.fix) == (reason, sender, True)


def test_late_answers_duplicates_and_questions_are_normal():
    questions = [build_state_query_event("q", call_id, "agent", 0) for call_id in "78"]
    assert rejections(log_of(*UNDONE, result(1), OPEN, compensation(2), *questions)).groups == {}


@pytest.mark.parametrize("lost", [LOST, b"not avro"])
def test_in_every_order_an_effect_that_stays_is_reported_and_sending_it_again_undoes_it(lost):
    def compensate(archive, done):
        """A compensator with a journal answers the newest dispatch. Returns whether it has run the undo."""
        dispatch = [decision.dispatch for decision in archive.decisions() if decision.dispatch][-1]
        if dispatch.action is not Action.COMPENSATE:
            return False
        is_new = dispatch.idempotency_key not in done
        done.add(dispatch.idempotency_key)
        archive.say(compensation(dispatch.epoch))
        return is_new

    events = {"timeout": timeout(1), "failure": result(1, Outcome.FAILURE), "lost": lost}
    stayed = 0
    for steps in product([*events, "compensate"], repeat=4):
        # A gateway that answers FAILURE after its own effect breaks its promise.
        if "lost" not in steps or "failure" in steps[steps.index("lost") :]:
            continue
        archive, done, stands = log_of(OPEN), set(), False
        for step in (*steps, "timeout", "compensate"):
            if step == "compensate":
                stands = not compensate(archive, done) and stands
            else:
                archive.say(events[step])
                stands = stands or step == "lost"
        if stands:
            stayed += 1
            reported = [each.result for each in rejections(archive).successes if each.state is EffectState.MAY_EXIST]
            assert reported, steps
            archive.say(*reported)
            assert compensate(archive, done), steps
            assert {each.state for each in rejections(archive).successes} == {EffectState.COVERED}, steps
    assert stayed > 20


@pytest.mark.parametrize(
    ("events", "state"),
    [
        ((OPEN, LOST, timeout(1), compensation(2)), EffectState.COVERED),
        ((OPEN, result(1), LOST), EffectState.COVERED),
        ((LOST,), EffectState.NO_CALL),
    ],
)
def test_a_success_that_needs_no_second_sending(events, state):
    assert [success.state for success in rejections(log_of(*events)).successes] == [state]


@pytest.mark.parametrize("words", ["rejected", "report", "verify", "timeline 7", "find seat"])
def test_the_audit_names_a_call_that_reads_undone(words, monkeypatch, capfd):
    said = run_audit(monkeypatch, capfd, log_of(*UNDONE, LOST), *words.split())
    assert "a possible success was rejected for 7." in said.out + said.err
    assert said.code == (words == "rejected")


def test_a_file_is_searched_for_the_rejected_successes_of_one_call(tmp_path):
    with FastLog(tmp_path / "log") as log:
        opened = log.send(log.tool_call("7"), log.tool_call("8"))
        log.send(*(replace(log.result(decision), incarnation=99) for decision in opened))
        log.calls([str(number) for number in range(10, 110)], 4_000)  # so that the rejections are packed
    source = FileSource(log.path)
    found = read_rejections(source, fetch_offset_ranges(source), {"7"})
    assert [success.result.call_id for success in found.successes] == ["7"]


def test_a_senders_name_stays_text(monkeypatch, capfd, tmp_path):
    archive = log_of(OPEN, result(5, source="<script>\x1b[2J"))
    assert "\x1b" not in run_audit(monkeypatch, capfd, archive, "rejected").out
    run_audit(monkeypatch, capfd, archive, "report", "--html", str(tmp_path / "report.html"))
    assert "FUTURE_EPOCH: 1 record from the sender &lt;script&gt;" in (tmp_path / "report.html").read_text()


def test_watch_raises_one_alarm_an_hour_also_across_restarts(tmp_path):
    archive, told, notes = log_of(OPEN), [], []
    for hours_ago, alarms in ((2, 1), (2, 1), (1, 2)):
        archive.now_ms = (wall_clock_ms() // 3_600_000 - hours_ago) * 3_600_000
        archive.say(LOST)
        waiting, rejected = EscalatedCalls(archive), RejectionWatcher(archive)
        assert not AlertDispatcher(
            waiting,
            [told.append],
            tmp_path / "state",
            notes.append,
            all_clear=True,
            rejections=rejected,
            clock_ms=lambda: 0,
        ).poll()
        assert (len(told), notes) == (alarms, [])
    expected = {"type": "rejected_inputs", "reason": "WRONG_INCARNATION", "sender": "gateway", "call_id": "7"}
    assert json.loads(encode_alert_json(told[0])).items() > expected.items()
    of_a_call = json.loads(encode_alert_json(Story("7")))
    assert json.loads(encode_alert_json(told[0])).keys() > of_a_call.keys(), "a receiver may read any field of a call"


def test_the_processors_log_is_rate_limited_and_loses_no_count():
    now_s = 0.0
    rejection_log = RejectionLog(4, lambda: now_s)
    with capture_logs() as lines:
        for number in range(1_000):
            rejection_log.add({RejectionKind("MISROUTED", "results", f"sender {number}"): 1})
        assert len(lines) == MAX_KINDS + 1
        now_s += INTERVAL_S
        rejection_log.flush_due()
    assert (len(lines), sum(line["records"] for line in lines)) == (MAX_KINDS + 2, 1_000)
