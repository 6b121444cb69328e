"""The lines that `decisions` and `table` print for people."""

import dataclasses
from collections import Counter

import pytest
from rich.cells import cell_len
from rich.text import Text

from epochfence.cli._line_printer import (
    MAX_LINE_WIDTH,
    Cell,
    format_body_size,
    format_row,
    format_stacked_row,
    format_utc_time,
    truncate,
    wrap_line,
)
from epochfence.cli._print_table import build_call_row, format_totals
from epochfence.cli.decisions import build_decision_row, format_decision_warnings
from epochfence.clients.reading.epoch_table import LocatedCall, StatusKey
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.vocabulary import Action, CommittedBy, EventType, Orphans, Outcome, Reason, Status, Verdict
from tests.support.logs.builders import Log, call, compensation, result, timeout

HOSTILE = "\x1b[2J[red]\u202e\n" + "語" * 70


def line(cells: list[Cell], room: int | None = MAX_LINE_WIDTH) -> str:
    """As `Lines.row` prints it, without colours."""
    return format_row(cells, room).plain


def said(decision: Decision, partition: int = 3) -> str:
    """Without the time and the outcome."""
    return line(build_decision_row(CommittedDecision(decision, partition, 0, 0))[:-2])


def test_the_ghost_write_as_a_person_reads_it() -> None:
    log = Log(call(), timeout(1), result(1), compensation(2))
    assert [said(decision) for decision in log.decisions] == [
        "  3      1 7            TOOL_CALL      OPEN                        1 INFLIGHT     CALL#1 7 B",
        "  3      2 7            TIMEOUT 1      FENCE                       2 COMPENSATING COMPENSATE#1 7 B",
        "  3      3 7            RESULT 1       REJECT STALE_EPOCH          2 COMPENSATING",
        "  3      4 7            COMPENSATION 2 COMMIT                      2 COMMITTED",
    ]
    ends = [line(build_decision_row(CommittedDecision(one, 0, 0, 1_500))[-2:]) for one in log.decisions]
    states = "running", "being undone", "being undone", "needs a person"  # the undo may have missed the effect
    assert ends == [f"1970-01-01 00:00:01.500 {state}" for state in states]
    assert "no commit covers" in format_decision_warnings(log.decisions[2])
    assert format_decision_warnings(log.decisions[3]) == ""


def test_a_committed_payload_is_given_as_its_size() -> None:
    log = Log(call(), result(1))
    assert said(log.decisions[1]).endswith("payload 12 B")
    assert "seat" not in said(log.decisions[1])


def test_an_epoch_that_was_not_said_and_a_record_that_is_no_event() -> None:
    log = Log(call(), result(None))
    assert "RESULT none" in said(log.decisions[1])
    nothing = dataclasses.replace(
        log.decisions[1], event=EventType.NONE, reason=Reason.UNDECODABLE, status=None, call_id=""
    )
    assert said(nothing).split() == ["3", "2", "-", "REJECT", "UNDECODABLE", "-"]


def test_unsettled_is_said_in_words() -> None:
    (decision,) = Log(call()).decisions
    assert "unsettled" in format_decision_warnings(dataclasses.replace(decision, unsettled=True))


@pytest.mark.parametrize("verdict", list(Verdict))
@pytest.mark.parametrize("reason", [Reason.NONE, Reason.DOUBLE_COMPENSATION, Reason.UNRECOGNIZED])
def test_no_control_character_is_in_a_line(verdict: Verdict, reason: Reason) -> None:
    (decision,) = Log(call()).decisions
    dispatch = Dispatch(Action.COMPENSATE, "t", b"x" * 262_144, 100, 0, None, "k", None, None, 1, 99)
    widest = dataclasses.replace(
        decision,
        seq=9_999_999,
        call_id=HOSTILE,
        verdict=verdict,
        reason=reason,
        event=EventType.COMPENSATION,
        epoch=100,
        live_epoch=100,
        status=Status.COMPENSATING,
        dispatch=dispatch,
    )
    shown = said(widest, partition=99)
    assert shown.isprintable()


def test_a_line_of_the_table() -> None:
    log = Log(call(), timeout(1), compensation(2))
    assert line(build_call_row(LocatedCall(0, log.record))) == (
        "  0      3 7                         2 COMMITTED     2 COMPENSATION OK           undone         reserve"
    )


def test_alarms_stand_in_words_in_the_table() -> None:
    record = dataclasses.replace(
        Log(call(call_id=HOSTILE, tool=HOSTILE)).partition.calls[HOSTILE],
        seq=99_999_999,
        status=Status.COMPENSATING,
        live_epoch=99,
        committed_epoch=99,
        committed_by=CommittedBy.COMPENSATION,
        committed_outcome=Outcome.OK,
    )
    for changes, alarm in (({"unsettled": True}, "UNSETTLED"), ({"status": Status.ESCALATED}, "ESCALATED")):
        shown = line(build_call_row(LocatedCall(99, dataclasses.replace(record, **changes))))
        assert alarm in shown.split()
        assert shown.isprintable()


def test_an_id_is_never_cut() -> None:
    call_id = "step/conversation%2042/1/" + "x" * 60
    log = Log(call(call_id=call_id), timeout(1, call_id=call_id))
    rows = [
        build_call_row(LocatedCall(0, log.partition.calls[call_id])),
        build_decision_row(CommittedDecision(log.decisions[1], 0, 0, 0)),
    ]
    for cells in rows:
        assert call_id in line(cells, room=None).split()
        assert call_id in line(cells, room=200).split()
        assert call_id in line(cells).split()
        assert call_id in " ".join(text.plain for text in format_stacked_row(cells, 40)).split()


def test_the_table_in_numbers() -> None:
    standings = Counter(
        {
            StatusKey(Status.COMMITTED, False): 1_200,
            StatusKey(Status.COMMITTED, True): 2,
            StatusKey(Status.ESCALATED, True): 1,
        }
    )
    assert format_totals(standings, ["0: 7", "1: nothing decided"]) == [
        "1,203 calls: 1,202 COMMITTED, 1 ESCALATED; 3 unsettled",
        "seq by partition: 0: 7, 1: nothing decided",
    ]
    assert format_totals(Counter(), []) == ["0 calls; 0 unsettled", "seq by partition: "]


def test_text_is_cropped_by_the_cells_that_it_takes() -> None:
    assert truncate("short", 8) == "short"
    assert truncate("a-long-call-id", 8) == "a-long-…"
    assert cell_len(truncate("語" * 20, 8)) == 8


def test_sizes_and_moments() -> None:
    assert [format_body_size(None), format_body_size(b""), format_body_size(b"x" * 262_144)] == [
        "none",
        "0 B",
        "262 kB",
    ]
    assert format_utc_time(0) == "1970-01-01 00:00:00.000 UTC"
    assert format_utc_time(2**62) == f"{2**62} ms"


@pytest.mark.parametrize("room", [80, 40])
def test_on_a_narrow_terminal_a_row_takes_several_lines_and_nothing_is_lost(room: int) -> None:
    call_id = "018f2f5e-7c3a-7b2e-9d55-1234567890ab"
    log = Log(call(call_id=call_id, orphans=Orphans.COMPENSATE), timeout(1, call_id=call_id))
    log.say(compensation(2, call_id=call_id))
    log.say(result(1, call_id=call_id))
    rows = [build_decision_row(CommittedDecision(decision, 0, 0, 0)) for decision in log.decisions]
    rows.append(build_call_row(LocatedCall(0, log.partition.calls[call_id])))
    for cells in rows:
        lines = [text.plain for text in format_stacked_row(cells, room)]
        assert all(cell_len(line) <= room for line in lines)
        assert lines[0] == f"0 {cells[1].text.strip()} {call_id}"
        words = " ".join(lines).split()
        assert [word for cell in cells for word in cell.text.split()] == words


def test_a_line_breaks_between_words_and_a_long_word_stays_whole() -> None:
    line = Text("  yes  the chain holds, " + "x" * 50 + " of it", "bold")
    assert [part.plain for part in wrap_line(line, 24)] == ["  yes  the chain holds,", "  " + "x" * 50, "  of it"]
    assert [part.plain for part in wrap_line(Text("a b"), 3)] == ["a b"]
    assert [part.plain for part in wrap_line(Text(""), 3)] == [""]
