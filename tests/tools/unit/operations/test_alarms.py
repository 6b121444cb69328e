"""The alarms and all-clears of `epochfence watch`, on a log in memory."""

import json

import pytest

from epochfence.audit.escalated_calls import EscalatedCalls
from epochfence.clients.alert_receivers import NotTakenError, encode_alert_json
from epochfence.errors import UsageError
from epochfence.operations.watch import AlertDispatcher
from epochfence.protocol.vocabulary import Cause
from epochfence.wire.call_names import to_undo_id
from epochfence.wire.event_ids import ReasonCode, ResultSource
from tests.support.logs.doubts import Doubt, escalated
from tests.support.logs.memory_archive import MemoryArchive


class Pager:
    def __init__(self):
        self.got, self.is_away = [], False

    def __call__(self, story):
        if self.is_away:
            raise NotTakenError("away")
        message = json.loads(encode_alert_json(story))
        self.got.append((message["type"], message["call_id"], message["outcome"]))


ALARM = ("attention", "7", "needs a person")


def watcher(log, *pagers, state=None, all_clear=True, **options):
    options["clock_ms"] = lambda: log.now_ms
    return AlertDispatcher(EscalatedCalls(log), pagers, state, lambda line: None, all_clear=all_clear, **options)


@pytest.mark.parametrize("is_resolved_meanwhile", [False, True])
def test_an_alert_waits_while_the_request_can_land(is_resolved_meanwhile):
    log, pager = MemoryArchive(), Pager()
    call = Doubt(log, "7", finishes=False, max_epochs=2).times_out().undo_fails(2, log.now_ms + 40_000)
    watching = watcher(log, pager)
    watching.poll()
    assert pager.got == []
    if is_resolved_meanwhile:
        call.person_keeps(2)
    log.now_ms += 40_000
    watching.poll()
    assert pager.got == ([] if is_resolved_meanwhile else [ALARM])


def test_a_channel_that_is_added_hears_of_an_open_call_once_and_gets_its_all_clear(tmp_path):
    log, mail, pager, state = MemoryArchive(), Pager(), Pager(), tmp_path / "state"
    call = escalated(log, "7")
    watcher(log, mail, state=state, destinations=["mail"]).poll()
    for step in (str, lambda: call.person_keeps(2), str):
        watcher(log, mail, pager, state=state, destinations=["mail", "https://pager/secret"]).poll()
        step()
    assert pager.got == [ALARM, ("all_clear", "7", "kept")]
    assert "secret" not in state.read_text()


@pytest.mark.parametrize("kind", ["timed out", "rolled back", "late effect", "retried"])
@pytest.mark.parametrize("restarts", [False, True])
def test_an_undo_that_nobody_runs_is_alerted_once_although_the_watchdog_repeats_it(tmp_path, kind, restarts):
    log, pager = MemoryArchive(), Pager()
    if kind == "retried":
        call, epoch = escalated(log, "7"), 3
        log.now_ms += 3_600_000
        call.times_out(2, Cause.OPERATOR)
    elif kind == "late effect":
        call, epoch = Doubt(log, "7", finishes=False).times_out().ok(2), 3
        log.now_ms += 3_600_000
        call.succeeds()
    else:
        if kind == "rolled back":
            Doubt(log, "7", finishes=False).succeeds()
        call, epoch = Doubt(log, "7" if kind == "timed out" else to_undo_id("7"), finishes=False).times_out(), 2
    watching = watcher(log, pager, state=tmp_path / "state")
    for alerts in (0, 1, 1):  # after 40, 80 and 120 s
        log.now_ms += 40_000
        if kind != "retried":  # which has no epoch left
            call.times_out(epoch, Cause.WATCHDOG)
            epoch += 1
        log.restart()  # writes the table
        watching = watcher(log, pager, state=tmp_path / "state") if restarts else watching
        watching.poll()
        assert pager.got == [("overdue", "7", "being undone")] * alerts
    call.ok(epoch)
    watching.poll()
    assert pager.got[1:] == [("all_clear", "7", "undone")]


def test_the_alerts_of_two_logs_have_different_keys():
    keys = []
    for log_id in ("staging", "production", "production"):
        log = MemoryArchive()
        log.facts = log.facts._replace(decisions_topic_id=log_id)
        escalated(log, "7")
        watcher(log, lambda story: keys.append(story.dedup_key)).poll()
    assert keys[0] != keys[1] == keys[2]


@pytest.mark.parametrize("all_clear", [True, False])
def test_a_late_answer_that_the_fence_keeps_gives_an_all_clear_on_request(all_clear):
    log, pager = MemoryArchive(), Pager()
    call, watching = escalated(log, "7", finishes=True), watcher(log, pager, all_clear=all_clear)
    watching.poll()
    call.succeeds(ResultSource.LATE_ANSWER).times_out(2, Cause.OPERATOR, ReasonCode.LATE_RESULT)
    watching.poll()
    assert pager.got == [ALARM]
    call.fence_keeps(3)
    assert (watching.poll(), watching.poll()) == (0, 0)
    assert pager.got == [ALARM, ("all_clear", "7", "kept")][: 1 + all_clear]


def test_two_alarms_of_a_call_that_is_taken_back_get_one_all_clear_across_restarts(tmp_path):
    log, pager = MemoryArchive(), Pager()
    Doubt(log, "7").succeeds()
    undo = escalated(log, to_undo_id("7"))
    steps = [lambda: undo.times_out(2, Cause.OPERATOR), lambda: undo.undo_fails(3)]
    for step in (*steps, lambda: undo.times_out(3, Cause.OPERATOR), lambda: undo.ok(4), str, str):
        watcher(log, pager, state=tmp_path / "state").poll()
        step()
    assert pager.got == [ALARM, ALARM, ("all_clear", "7", "undone")]
    assert json.loads((tmp_path / "state").read_text())["told"] == []


def test_a_receiver_that_is_away_gets_its_all_clear_later_and_the_other_gets_it_once(monkeypatch):
    monkeypatch.setattr("epochfence.clients.alert_tracker._FIRST_BACKOFF_S", 0)
    log, pagers = MemoryArchive(), (Pager(), Pager())
    call, watching = escalated(log, "7"), watcher(log, *pagers)
    watching.poll()
    call.person_keeps(2)
    pagers[0].is_away = True
    assert (watching.poll(), watching.poll()) == (1, 1)
    pagers[0].is_away = False
    assert watching.poll() == 0
    assert pagers[0].got == pagers[1].got == [ALARM, ("all_clear", "7", "kept")]


@pytest.mark.parametrize("text", ["[]", '{"told": [1]}', '{"told": ["7"]}', '{"told": [], "uncleared": 1}'])
def test_another_file_is_no_state_file_and_stays_as_it_is(tmp_path, text):
    (tmp_path / "state").write_text(text)
    with pytest.raises(UsageError, match="not a state file"):
        watcher(MemoryArchive(), state=tmp_path / "state")
    assert (tmp_path / "state").read_text() == text
