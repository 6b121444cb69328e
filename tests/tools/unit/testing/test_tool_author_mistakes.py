"""Mistakes in declaring and probing a tool are reported with their fix."""

import pytest
from structlog.testing import capture_logs

from epochfence.agents import fenced, this_call
from epochfence.errors import UsageError
from epochfence.testing import probe_blocking

seats = {}


@fenced(undo=lambda undo: seats.pop(undo.uuid, None), timeout=0.1, settle=0)
def book(seat: int):
    seats[this_call().uuid] = seat


@fenced(undo=lambda undo: None, timeout=0.1, settle=0)
def never_released(seat: int):
    seats[this_call().uuid] = seat


def run_probe(**options):
    return probe_blocking(**{"tool": book, "arguments": {"seat": 1}, "observe": seats.copy} | options)


@pytest.mark.parametrize(
    ("mistake", "error", "fix"),
    [
        (lambda: run_probe(observe=[]), UsageError, "observe=lambda:"),
        (lambda: run_probe(reset=True), UsageError, "reset=lambda:"),
        (lambda: run_probe(refused=ValueError), UsageError, "that the backend rejects"),
        (lambda: fenced(resource=lambda row, seat: seat), UsageError, "Write resource=lambda args:"),
        (lambda: fenced(was=book), UsageError, 'was="OLD_NAME"'),
    ],
)
def test_an_error_shows_the_correct_form(mistake, error, fix):
    with pytest.raises(error, match=fix):
        mistake()


@pytest.mark.parametrize(
    ("options", "fix"),
    [
        ({"arguments": {"seet": 1}}, "parameters of book (seat)"),
        ({"observe": lambda seat: seats}, "no arguments"),
        ({"observe": lambda: None}, "observe returned None"),
    ],
)
def test_a_finding_has_the_fix_for_its_cause(options, fix):
    assert fix in run_probe(**options).findings[0].fix


@pytest.mark.filterwarnings("error")
def test_asserting_passed_logs_a_hint_only_if_that_hides_a_failure():
    right, failed = run_probe(), run_probe(tool=never_released, reset=seats.clear)
    with capture_logs() as logs:
        assert right.passed
        assert "effect-is-visible" in failed.passed
        assert not logs
        assert failed.passed
    assert "assert report.ok, report" in logs[0]["what_to_do"]


def test_observe_may_return_none_for_an_absent_effect():
    assert run_probe(observe=lambda: seats or None, reset=seats.clear).ok


def test_former_names_in_one_string_are_refused():
    with pytest.raises(UsageError, match=r"Write was=\['a', 'b'\]"):
        fenced(undo=None, key=None, was="a, b")
    for was in ("a", ["a", "b"], ["a, b"]):
        fenced(undo=None, key=None, was=was)
