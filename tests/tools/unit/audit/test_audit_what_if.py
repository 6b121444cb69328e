"""What would have been decided, beside what the processor's own task does decide when the change is acted out."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace

import pytest
from rich.cells import cell_len

from epochfence.audit.last_writer import last_writer_wins
from epochfence.audit.what_if import Change, Move, Position, WhatIf, parse_move, parse_position, what_if
from epochfence.errors import LogError, UsageError
from epochfence.log.interface import LogRecord
from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event, ToolCall
from epochfence.protocol.vocabulary import Orphans, Policy, Reason, Verdict
from epochfence.wire.codec import build_event_decoders, encode_event
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.incident import acted_out, ghosts, rows
from tests.support.logs.memory_archive import NAMES, MemoryArchive, asked_about
from tests.support.processes.audit_verb import Said, run_audit
from tests.support.processes.pages import EVIL

CALLS, TIMEOUTS, RESULTS, COMPENSATIONS = NAMES
SEEDS = range(3)
RETENTION_MS = 400
"""Of tests/support/logs/incident.py."""
LONG_MS = 1_000_000
"""Nothing is forgotten. Acted out, a record that is gone or moved changes stream time; a what-if takes the log's."""

Tell = Callable[..., Said]
At = tuple[str, int]
"""Topic and offset of an input."""


@pytest.fixture
def tell(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Tell:
    def run(archive: MemoryArchive, *options: str) -> Said:
        return run_audit(monkeypatch, capfd, archive, "what-if", *options)

    return run


# ---- acted out --------------------------------------------------------------------------------------------------


def in_order(archive: MemoryArchive) -> list[tuple[str, LogRecord]]:
    """The inputs in the order in which they were decided."""
    of = {(topic, record.offset): record for topic in NAMES for record in archive.topics[topic]}
    return [(d.input.topic, of[d.input.topic, d.input.offset]) for d in archive.decisions()]


def act_out(
    archive: MemoryArchive,
    inputs: Iterable[tuple[str, LogRecord]],
    change: Callable[[ToolCall, int], ToolCall] = lambda event, offset: event,
    retention_ms: int = RETENTION_MS,
) -> MemoryArchive:
    """Let the task decide these inputs, in this order, each in a transaction, its calls changed."""
    again = MemoryArchive(Parameters(retention_ms=retention_ms))
    decode = build_event_decoders(archive.lookup)[0]
    newest_ms = 0
    for topic, record in inputs:
        event = decode(record.key, record.value) if topic == CALLS else None
        value = record.value if event is None else encode_event(_changed(event, record.offset, change))
        newest_ms = again.now_ms = max(newest_ms, record.timestamp_ms)
        again._task.merge.offer(NAMES.index(topic), record.timestamp_ms, record.offset, record.key, value)
        again.decide_offered()
    return again


def _changed(event: Event, offset: int, change: Callable[[ToolCall, int], ToolCall]) -> Event:
    assert isinstance(event, ToolCall)
    return change(event, offset)


def come_to(archive: MemoryArchive) -> dict[At, tuple[object, ...]]:
    """What each input came to."""
    return {(d.input.topic, d.input.offset): comes_to(d) for d in archive.decisions()}


def comes_to(d: Decision) -> tuple[object, ...]:
    sent = (None, None) if d.dispatch is None else (d.dispatch.action, d.dispatch.epoch)
    committed = (d.committed_epoch, d.committed_by, d.committed_outcome)
    return (d.verdict, d.reason, d.live_epoch, d.status, *committed, d.unsettled, d.orphaned_effect, *sent)


def compare(found: WhatIf, archive: MemoryArchive, acted: MemoryArchive) -> None:
    """What was found must be what acting it out gives: every difference, and the totals."""
    logged, computed = come_to(archive), come_to(acted)
    expected = {at for at in logged if logged[at] != computed.get(at)}
    assert found.differing_decisions == len(expected)
    told = {(one.position.topic, one.position.offset): one for of in found.differing for one in of.differing}
    assert told.keys() <= expected
    for at, one in told.items():
        assert tuple(one.logged) == logged[at]
        assert (None if one.computed is None else tuple(one.computed)) == computed.get(at)
    call_of = {(d.input.topic, d.input.offset): d.call_id for d in archive.decisions()}
    assert {of.call_id for of in found.differing} == {call_of[at] for at in expected}
    for of in found.differing:
        assert of.count == sum(call_of[at] == of.call_id for at in expected)
    for totals, there in ((found.logged, archive), (found.computed, acted)):
        verdicts = Counter(str(d.verdict) for d in there.decisions())
        assert {name: n for name, n in totals.items() if name.isalpha()} == verdicts
        dispatched = Counter(f"DISPATCH {d.dispatch.action}" for d in there.decisions() if d.dispatch)
        assert {name: n for name, n in totals.items() if name.startswith("DISPATCH")} == dispatched
        assert totals["orphaned effects"] == sum(d.orphaned_effect for d in there.decisions())
        assert totals["double compensations"] == sum(d.reason is Reason.DOUBLE_COMPENSATION for d in there.decisions())
    firsts = [(of.first_seq, of.partition) for of in found.differing]
    assert firsts == sorted(firsts)


@pytest.mark.parametrize("seed", SEEDS)
def test_nothing_changed_is_nothing_found(seed: int) -> None:
    archive = acted_out(seed)
    compare(what_if(archive, Change(retention_ms=RETENTION_MS)), archive, act_out(archive, in_order(archive)))
    assert what_if(archive, Change(retention_ms=RETENTION_MS)).differing == []


@pytest.mark.parametrize("seed", SEEDS)
def test_another_value_in_every_call(seed: int) -> None:
    archive = acted_out(seed)
    found = {
        "orphans": what_if(archive, Change(orphans=Orphans.COMPENSATE)),
        "max_epochs": what_if(archive, Change(max_epochs=2)),
        "policy": what_if(archive, Change(policy=Policy.COMPENSATE)),
    }
    values = {"orphans": Orphans.COMPENSATE, "max_epochs": 2, "policy": Policy.COMPENSATE}
    for name, one in found.items():
        acted = act_out(archive, in_order(archive), lambda event, _, n=name: replace(event, **{n: values[n]}))  # type: ignore[misc]
        compare(one, archive, acted)
    assert any(one.differing for one in found.values())


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("retention_ms", [1, 150, 10_000])
def test_another_retention(seed: int, retention_ms: int) -> None:
    archive = acted_out(seed)
    found = what_if(archive, Change(retention_ms=retention_ms))
    compare(found, archive, act_out(archive, in_order(archive), retention_ms=retention_ms))
    assert found.differing


def test_another_retention_holds_from_the_first_transaction_on() -> None:
    archive = MemoryArchive(Parameters(retention_ms=10))
    archive.say(call(occurred_at_ms=archive.now_ms - 1_000))
    ((of,),) = (one.differing for one in what_if(archive, Change(retention_ms=10_000)).differing)
    assert of.computed is not None
    assert (of.logged.reason, of.computed.verdict) == ("EXPIRED", "OPEN")


@pytest.mark.parametrize("seed", SEEDS)
def test_without_records(seed: int) -> None:
    archive = acted_out(seed, retention_ms=LONG_MS)
    everything = in_order(archive)
    for taken in (everything[1:2], everything[50:60], everything[::7]):
        gone = {(topic, record.offset) for topic, record in taken}
        positions = tuple(Position(topic, 0, offset) for topic, offset in gone)
        kept = [one for one in everything if (one[0], one[1].offset) not in gone]
        acted = act_out(archive, kept, retention_ms=LONG_MS)
        compare(what_if(archive, Change(without=positions)), archive, acted)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_record_that_is_moved_back_and_one_that_is_moved_forward(seed: int) -> None:
    archive = acted_out(seed, 120, LONG_MS)
    everything = in_order(archive)
    for source, target in ((100, 40), (40, 100), (41, 40), (40, 42), (99, 0)):
        (topic, record), (topic_before, before) = everything[source], everything[target]
        change = Change(move=Move(Position(topic, 0, record.offset), Position(topic_before, 0, before.offset)))
        order = [one for n, one in enumerate(everything) if n != source]
        order.insert(order.index(everything[target]), everything[source])
        compare(what_if(archive, change), archive, act_out(archive, order, retention_ms=LONG_MS))


def ghost_write(call_id: str = "7") -> MemoryArchive:
    archive = MemoryArchive()
    archive.say(call(call_id=call_id, occurred_at_ms=archive.now_ms, orphans=Orphans.COMPENSATE))
    archive.say(call(call_id="other", occurred_at_ms=archive.now_ms))
    archive.say(timeout(1, call_id=call_id))
    archive.say(compensation(2, call_id=call_id, execution_id="c"))
    archive.say(result(1, call_id=call_id, execution_id="r"))
    return archive


# ---- ends, calls that are left out, and what cannot be -----------------------------------------------------------


def test_a_call_that_ends_otherwise_says_how() -> None:
    found = what_if(ghost_write(), Change(move=Move(Position(RESULTS, 0, 0), Position(TIMEOUTS, 0, 0))))
    (of,) = found.differing
    assert of.logged_end is not None
    assert of.computed_end is not None
    assert of.logged_end[:4] == ("COMMITTED", 3, 2, "COMPENSATION")
    assert of.logged_end.unsettled
    assert of.computed_end == ("COMMITTED", 1, 1, "RESULT", "SUCCESS", False)
    assert [one.seq for one in of.differing] == [3, 4, 5]


def test_without_its_opening_a_call_is_unknown() -> None:
    (of,) = what_if(ghost_write(), Change(without=(Position(CALLS, 0, 0),))).differing
    assert of.differing[0].computed is None
    assert of.differing[1].computed is not None
    assert of.differing[1].computed.reason is Reason.FENCED_BEFORE_OPEN
    assert of.computed_end is not None
    assert of.computed_end.status == "CANCELLED"


def test_a_call_without_a_key_that_is_replayed_gets_the_key_of_its_dispatch() -> None:
    (of,) = what_if(ghost_write(), Change(policy=Policy.REPLAY)).differing
    assert of.differing[0].computed is not None
    assert (of.differing[0].computed.dispatched, of.differing[0].computed.dispatched_epoch) == ("CALL", 2)


def test_only_one_call() -> None:
    archive = acted_out(1)
    every, one = what_if(archive, Change(max_epochs=2)), what_if(archive, Change(max_epochs=2, call_id="c4"))
    assert [of for of in every.differing if of.call_id == "c4"] == one.differing
    assert one.decisions == sum(d.call_id == "c4" for d in archive.decisions())
    assert one.differing


def test_calls_whose_inputs_were_deleted_are_left_out_and_counted() -> None:
    archive = ghost_write()
    del archive.topics[CALLS][0]
    found = what_if(archive, Change(max_epochs=2))
    assert (found.not_folded, found.decisions, found.calls) == (1, 1, 1)


def test_an_input_that_was_deleted_alone_of_its_transaction_takes_its_call_away() -> None:
    archive = MemoryArchive()
    archive.say(call(occurred_at_ms=archive.now_ms), timeout(1), compensation(2))
    archive.say(call(call_id="8", occurred_at_ms=archive.now_ms), timeout(1, call_id="8"))
    del archive.topics[TIMEOUTS][0]
    found = what_if(archive, Change(max_epochs=2))
    assert (found.decisions, found.calls, found.not_folded) == (3, 2, 1)


def test_a_log_that_begins_late_is_folded_from_its_first_checkpoint() -> None:
    archive = acted_out(1)
    archive.delete_decisions(100)
    found = what_if(archive, Change(max_epochs=2))
    assert found.not_folded
    assert 50 < found.decisions < 200


def test_a_log_that_does_not_repeat_is_refused_with_its_place() -> None:
    archive = ghost_write()
    archive.edit(3, live_epoch=3)
    with pytest.raises(LogError, match=r"m.decisions\[0\] seq 4 .*live_epoch: the log says 3, the fold 2"):
        what_if(archive, Change(max_epochs=2))


@pytest.mark.parametrize("topic", NAMES[1:3])
def test_an_input_that_is_missing_is_a_contradiction(topic: str) -> None:
    archive = ghost_write()
    archive.say(result(1, execution_id="z"), timeout(1))
    del archive.topics[topic][-1]
    with pytest.raises(LogError, match="a record that does not exist"):
        what_if(archive, Change(max_epochs=2))


def test_a_decision_that_is_missing_is_a_contradiction() -> None:
    archive = ghost_write()
    del archive.topics["m.decisions"][2]
    where = r"m\.decisions\[0\]@3 has seq 4, expected 3"
    with pytest.raises(LogError, match=where):
        what_if(archive, Change(max_epochs=2))
    with pytest.raises(LogError, match=where):
        last_writer_wins(archive)


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (Change(without=(Position(RESULTS, 0, 9),)), r"no decision for m.results:0:9"),
        (Change(move=Move(Position(RESULTS, 0, 9), Position(TIMEOUTS, 0, 0))), "there is no record at m.results:0:9"),
        (Change(move=Move(Position(RESULTS, 0, 0), Position(TIMEOUTS, 0, 9))), "no decision for m.timeouts:0:9"),
        (Change(move=Move(Position(RESULTS, 0, 0), Position(RESULTS, 0, 0))), "before itself"),
        (Change(), "exactly one change"),
        (Change(max_epochs=3, retention_ms=5), "exactly one change"),
        (Change(max_epochs=1), "from 2 to 100"),
        (Change(retention_ms=0), "at least 1"),
    ],
)
def test_a_change_that_cannot_be_is_wrong_use(change: Change, words: str) -> None:
    with pytest.raises(UsageError, match=words):
        what_if(ghost_write(), change)


def test_positions_as_a_person_writes_them() -> None:
    archive = ghost_write()
    assert parse_position("results:0:17", archive) == parse_position("m.results:0:17", archive) == (RESULTS, 0, 17)
    assert parse_move("results:0:1=before:timeouts:0:2", archive) == ((RESULTS, 0, 1), (TIMEOUTS, 0, 2))
    for text in ("results:0", "results:0:-1", "results:0:x", "decisions:0:1", "results:1:1", "", ":0:1"):
        with pytest.raises(UsageError):
            parse_position(text, archive)
    with pytest.raises(UsageError, match="invalid --move"):
        parse_move("results:0:1", archive)


# ---- the last writer --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", SEEDS)
def test_the_last_writers_ghost_writes_are_those_of_a_count_by_hand(seed: int) -> None:
    archive = acted_out(seed)
    found, ghostly = last_writer_wins(archive), ghosts(rows(archive))
    assert found.ghost_writes == len(ghostly)
    assert found.rejected == sum(d.verdict is Verdict.REJECT for d in ghostly)
    told = {one.seq for of in found.differing for one in of.ghosts}
    assert told == {d.seq for d in ghostly}
    assert found.decisions == len(archive.decisions())


def test_the_last_writer_ends_with_an_effect_that_was_undone() -> None:
    (of,) = last_writer_wins(ghost_write()).differing
    assert (of.call_id, of.count, of.naive_end, of.committed_end) == ("7", 1, "HELD", "RELEASED")
    assert of.ends_otherwise
    (ghost,) = of.ghosts
    assert (ghost.seq, ghost.position, ghost.reason) == (5, (RESULTS, 0, 0), "STALE_EPOCH")


def test_a_question_releases_nothing() -> None:
    found = last_writer_wins(asked_about())
    assert (found.decisions, found.calls, found.differing) == (2, 1, [])


def test_an_honest_call_ends_alike_in_both() -> None:
    archive = MemoryArchive()
    archive.say(call(occurred_at_ms=archive.now_ms))
    archive.say(result(1))
    assert last_writer_wins(archive).differing == []


# ---- the verb ---------------------------------------------------------------------------------------------------


def test_as_a_person_reads_it(tell: Tell) -> None:
    said = tell(ghost_write(), "--move", "results:0:0=before:timeouts:0:0")
    assert (said.code, said.err) == (0, "")
    words = [" ".join(line.split()) for line in said.out.splitlines()]
    assert words[0] == "m.*: what if m.results:0:0 is decided right before m.timeouts:0:0?"
    assert words[1] == "3 of 5 decisions differ, in 1 of 2 calls; 1 calls have another end"
    for told in (
        "DISPATCH COMPENSATE 2 0 -2",
        "call 7, partition 0, differs in 3:",
        "seq 5 RESULT SUCCESS of epoch 1 (m.results:0:0)",
        "logged REJECT STALE_EPOCH, COMMITTED in epoch 3, releases COMPENSATE of epoch 3, orphaned",
        "effect, unsettled",
        "what if COMMIT, COMMITTED in epoch 1",
        "logged COMMITTED in epoch 3, by the COMPENSATION of epoch 2, OK, unsettled",
        "what if COMMITTED in epoch 1, by the RESULT of epoch 1, SUCCESS",
    ):
        assert told in words, told
    assert "This decides the same events again." in " ".join(words)


@pytest.mark.parametrize("options", [("--last-writer",), ("--policy", "REPLAY"), ("--without", "timeouts:0:0")])
def test_foreign_text_is_printable_and_no_line_is_wider_than_100(tell: Tell, options: tuple[str, ...]) -> None:
    said = tell(ghost_write(EVIL[:80]), *options)
    assert said.code == 0
    assert "script" in said.out
    assert not {"\x1b", "\u202e"} & set(said.out)
    assert [line for line in said.out.splitlines() if cell_len(line) > 100] == []


def test_the_last_writer_as_a_person_reads_it(tell: Tell) -> None:
    said = tell(ghost_write(), "--last-writer", "--call", "7")
    words = " ".join(said.out.split())
    assert said.code == 0
    assert "4 decisions of 1 calls; ghost writes: 1 (rejected here: 1," in words
    assert "seq 5 m.results:0:0 here REJECT STALE_EPOCH at 1970-01-01 00:16:40.100 UTC" in words
    assert "ends as HELD; here as RELEASED" in words


def test_json(tell: Tell) -> None:
    told = json.loads(tell(ghost_write(), "--without", "compensations:0:0", "--json").out)
    assert (told["change"], told["differing_calls"]) == ("without m.compensations:0:0", 1)
    assert told["calls_that_differ"][0]["decisions"][0]["computed"] is None
    assert told["limit"].startswith("This decides the same events again")
    told = json.loads(tell(ghost_write(), "--last-writer", "--json").out)
    assert told["ghost_writes"] == {"count": 1, "rejected_here": 1, "accepted_here": 0}


@pytest.mark.parametrize(
    ("options", "code", "words"),
    [
        ((), 2, "choose one change"),
        (("--last-writer", "--max-epochs", "3"), 2, "choose one change"),
        (("--policy", "WAIT"), 2, "invalid --policy 'WAIT': choose COMPENSATE or REPLAY"),
        (("--orphans", "unrecognized"), 2, "invalid --orphans 'unrecognized': choose REPORT or COMPENSATE"),
        (("--without", "results:0:9"), 2, "no decision for m.results:0:9"),
        (("--without", "results"), 2, "write TOPIC:PARTITION:OFFSET"),
        (("--max-epochs", "3", "--call", "nobody\x1b"), 1, r"about call 'nobody\x1b'"),
        (("--last-writer", "--call", "nobody"), 1, "about call 'nobody'"),
    ],
)
def test_an_impossible_change_is_refused_in_one_sentence(
    tell: Tell, options: tuple[str, ...], code: int, words: str
) -> None:
    said = tell(ghost_write(), *options)
    assert (said.code, said.out) == (code, "")
    (line,) = said.err.splitlines()
    assert words in line
