"""The rule that gives results to calls with one tool_call_id, checked on every short conversation."""

import json
from itertools import product

import pytest

from epochfence.agents.history.overridden_results import _reflects_outcome
from epochfence.agents.history.result_attribution import ToolUse, attribute_results
from epochfence.calls.advice.texts import ADVICE
from epochfence.clients.outcomes import Committed, Compensated, Escalated


def attribute(contents, states):
    uses = [ToolUse({call_id: state}) for call_id, state in states.items()]
    return attribute_results([(None, content) for content in contents], uses)


def returned(value):
    return Committed("id", 0, 1, json.dumps({"returned": value}).encode())


UNDONE = Compensated("id", 0, 1)
TRIP = {"name": "Ann Lee", "seat": 2, "to": "Oslo"}


@pytest.mark.parametrize(
    ("results", "a", "b", "shown", "maybe_shown"),
    [
        pytest.param([json.dumps(TRIP)], returned("one"), returned(TRIP), "b", "b", id="JSON"),
        pytest.param(["ok"], UNDONE, returned("ok"), "", "b", id="no arguments rule out the failed call"),
        pytest.param(["None"], UNDONE, returned(None), "", "b", id="no value"),
        pytest.param([f"{TRIP} was refused"], UNDONE, returned(TRIP), "", "b", id="an error quotes the value"),
        pytest.param(["one"], returned("one"), returned("two"), "a", "a", id="the newer call is lost"),
        pytest.param(["ok"], returned("ok"), returned("ok"), "a", "ab", id="equal values"),
        pytest.param(["ok", "ok"], returned("ok"), returned("ok"), "ab", "ab", id="a result for each"),
        pytest.param(["ok"], None, returned("ok"), "", "ab", id="the older call has expired"),
    ],
)
def test_a_result_goes_to_the_oldest_call_that_can_own_it(results, a, b, shown, maybe_shown):
    attribution = attribute(results, {"a": a, "b": b})
    assert (attribution.shown_ids, attribution.maybe_shown_ids) == (set(shown), set(maybe_shown))


@pytest.mark.parametrize("value", ["ok", None])
@pytest.mark.parametrize("has_expired", [False, True])
def test_an_older_calls_result_is_no_evidence_for_a_newer_call(value, has_expired):
    states = {"a": None if has_expired else returned(value), "b": returned(value)}
    assert attribute([value, "Stopped"], states).masked_ids == {"b"}
    assert attribute([value, value], states).masked_ids == set()


def test_the_empty_result_of_a_failed_call_does_not_hide_a_stopped_one():
    states = {"a": UNDONE, "b": returned(None)}
    assert attribute(["", "Stopped"], states).masked_ids == {"b"}
    assert attribute(["timed out", ""], states).masked_ids == set()


@pytest.mark.parametrize(("first", "second"), [("ok", "ok"), ("one", "two")])
def test_the_second_result_of_a_keyed_call_is_no_other_calls(first, second):
    uses = [ToolUse({"a": returned(first)}, True, {"seat": 1}), ToolUse({"b": returned(second)}, True, {"seat": 2})]
    repeats = [({"seat": 1}, first)] * 2
    assert attribute_results(repeats, uses).absent_ids == {"b"}
    assert attribute_results([*repeats, ({"seat": 2}, "a hook's text")], uses).absent_ids == set()


def test_no_call_of_a_complete_history_is_masked():
    calls = [(returned(value), value) for value in ("ok", "two", None)]
    calls += [(UNDONE, "timed out"), (UNDONE, ""), (None, "ok"), (None, "timed out")]
    for history in product(calls, repeat=4):
        states, results = zip(*history, strict=True)
        assert not attribute(results, dict(zip("abcd", states, strict=True))).masked_ids, history


ABORTED = f"book timed out. {next(iter(ADVICE.values()))}"
IN_DOUBT = Escalated("id", 0, 1, reason="deadline")
LONG = "the seat is now yours"
LOST, UNLOGGED = object(), object()
OUTCOMES = [(returned("ok"), "ok"), (returned(LONG), f"Good news, {LONG}"), (returned(None), ""), (IN_DOUBT, ABORTED)]
SAVED = [*OUTCOMES, (UNDONE, ABORTED), (UNDONE, "ok"), (UNDONE, ""), (None, "ok")]
DAMAGED = [(UNDONE, LOST), (UNDONE, "Stopped"), (returned("ok"), LOST), (returned("ok"), "Stopped")]
ARGUMENTS = {  # what the history and the log have for a seat
    "logged": lambda seat: ({"seat": seat}, {"seat": seat}),
    "converted": lambda seat: ({"seat": str(seat)}, {"seat": seat}),
    "secret": lambda seat: ({"seat": seat}, {}),
    "default": lambda seat: ({"seat": seat} if seat else {}, {"seat": seat}),
    "inside a tool": lambda seat: ({"seat": seat}, None),
}


def is_last_call_restored(conversation, kind):
    results, uses = [], []
    for seat, (state, content) in enumerate(conversation):
        saved, logged = ARGUMENTS[kind](seat)
        if content is not LOST:
            results.append((saved, content))
        if state is not UNLOGGED:
            uses.append(ToolUse({seat: state}, logged is not None, logged if state else None))
    attribution = attribute_results(results, uses)
    looks_answered = any(_reflects_outcome(content, state) for _, content in results)
    has_spare_result = len(results) >= len(uses) and seat not in attribution.absent_ids
    has_result = seat in attribution.shown_ids or has_spare_result
    return seat in attribution.masked_ids or not looks_answered or not has_result


@pytest.mark.parametrize("kind", ARGUMENTS)
def test_no_earlier_calls_hide_a_stopped_or_lost_one(kind):
    earlier_calls = product([*SAVED, *DAMAGED], repeat=3)
    for earlier, (state, _), content in product(earlier_calls, OUTCOMES, ["Stopped", LOST]):
        assert is_last_call_restored([*earlier, (state, content)], kind), (earlier, state, content)


@pytest.mark.parametrize("kind", ARGUMENTS)
def test_a_result_without_a_logged_call_does_not_hide_a_stopped_one(kind):
    earlier_calls = product([*SAVED, (UNLOGGED, "ok"), (UNLOGGED, "sold out"), (UNLOGGED, ABORTED)], repeat=2)
    for earlier, (state, _) in product(earlier_calls, OUTCOMES):
        assert is_last_call_restored([*earlier, (state, "Stopped")], kind), (earlier, state)


@pytest.mark.parametrize("kind", ARGUMENTS)
def test_nothing_is_restored_to_a_complete_history(kind):
    for earlier, last in product(product(SAVED, repeat=3), OUTCOMES):
        assert not is_last_call_restored([*earlier, last], kind), (earlier, last)


def test_arguments_identify_a_saved_success_in_a_damaged_history():
    unexpired = [(state, content) for state, content in [*SAVED, *DAMAGED] if state is not None]
    verbatim = [(returned(value), value) for value in ("ok", LONG, None)]
    for earlier, last in product(product(unexpired, repeat=3), verbatim):
        assert not is_last_call_restored([*earlier, last], "logged"), (earlier, last)
