"""Which calls a plan undoes, in which order, and how long it waits for each. The facts are given, without a log."""

from dataclasses import replace

import pytest

from epochfence.calls.ledgers import ClaimPosition
from epochfence.calls.ledgers.holds import ORIGINAL_CALLER, Holder, HoldRelease, HoldState
from epochfence.calls.rollback.expiry_reports import build_reused_id_steps
from epochfence.calls.rollback.plan import build_plan
from epochfence.calls.rollback.plan_holds import find_retained_shared_calls
from epochfence.calls.rollback.plan_types import (
    LoadedCall,
    PendingIO,
    PlanInputs,
    RollbackCandidate,
    RollbackScope,
    ScopeKind,
    SkipReason,
    UndoStep,
)
from epochfence.calls.rollback.reports import Blocker, NotUndoneReason
from epochfence.calls.rollback.wait_limits import RollbackParent, compute_wait_limits_s, find_possibly_older_calls
from epochfence.clients.outcomes import Committed, Compensating, Failed, Kept
from epochfence.conventions.relations import KEY_LABEL, LOCK_COUNT_LABEL, PARENT_LABEL, RESUMED_FROM_LABEL
from epochfence.protocol.events import ToolCall
from epochfence.protocol.vocabulary import Orphans, Policy
from epochfence.wire.call_names import CallRef

DONE = Committed("", 1, 1, b"")
ASKED = Failed("", 1, 1, b'{"asks":1}')
KEPT = Kept("", 1, 2)
HOLDER = Holder("h", "h@1")
FORGOTTEN = Blocker(NotUndoneReason.EXPIRED)
PART_OF_K = Blocker(NotUndoneReason.PART_OF_KEYED_CALL, "k")


def call(call_id, state=DONE, *, has_undo=True, at_ms=0, **labels):
    """A call with the nested_ledger_id `call_id@1`."""
    names = {
        "key": KEY_LABEL,
        "outer": PARENT_LABEL,
        "nested_ledger_id": RESUMED_FROM_LABEL,
        "claims": LOCK_COUNT_LABEL,
    }
    terms = 1, Policy.COMPENSATE, Orphans.COMPENSATE, 8 if has_undo else 2
    labels = {names[name]: value for name, value in labels.items()}
    opening = ToolCall("", call_id, "book", b"", "", *terms, "", "", at_ms, labels)
    return LoadedCall(replace(state, call_id=call_id), opening)


def facts_of(*calls, **facts):
    """Unless `facts` say otherwise, the calls have no inner calls, and no undo has begun."""
    usual = {
        "calls": {found.call.call_id: found for found in calls},
        "nested_calls": {found.nested_ledger_id: [] for found in calls},
        "has_undo_started": {found.nested_ledger_id: False for found in calls},
    }
    return PlanInputs(**facts | {name: values | facts.get(name, {}) for name, values in usual.items()})


def entries(**times_ms):
    return [
        RollbackCandidate(call_id, "book", at_ms, entry_number=number)
        for number, (call_id, at_ms) in enumerate(times_ms.items(), 1)
    ]


def repetition(call_id):
    return RollbackCandidate(call_id, is_original_request=lambda _: False)


def rollback(**times_ms):
    return RollbackScope(ScopeKind.CONVERSATION, "rollback", entries(**times_ms))


def one_call(call_id):
    return RollbackScope(ScopeKind.ONE_CALL, selected=[RollbackCandidate(call_id)])


def released(holder=ORIGINAL_CALLER, group="rollback", **fields):
    return HoldState(set(), final_release=HoldRelease(holder, group, is_last=True), **fields)


def steps_of(scope, facts):
    plan = build_plan(scope, facts)
    assert plan.pending == PendingIO()
    return {step.call_id: step for step in plan.steps}


def obstacles_of(scope, facts):
    return {call_id: step.blocker for call_id, step in steps_of(scope, facts).items()}


@pytest.mark.parametrize("b_ms", [None, 5, 10, 30])
def test_the_entries_of_a_ledger_keep_their_order_whatever_the_clocks_say(b_ms):
    assert list(steps_of(rollback(a=10, b=b_ms, c=20), facts_of(*map(call, "abc")))) == list("cba")


@pytest.mark.parametrize(("inner_ms", "order"), [(5, "ciba"), (10, "ciba"), (20, "ciba"), (21, "icba")])
def test_an_inner_call_is_placed_by_its_time_but_always_goes_before_its_outer_call(inner_ms, order):
    facts = facts_of(*map(call, "abci"), nested_calls={"b@1": entries(i=inner_ms)})
    assert list(steps_of(rollback(a=10, b=10, c=20), facts)) == list(order)


@pytest.mark.parametrize(
    ("scope", "order"),
    [
        (rollback(o=1, i=2), (1, 2, "rollback")),
        (rollback(i=1, o=2), (1, 1, "rollback")),
        (rollback(o=1), (1, 1, "o@1")),
        (rollback()._replace(selected=[RollbackCandidate("o"), repetition("i")]), (1, 1, "o@1")),
        (one_call("o"), (1, 1, "o@1")),
        (RollbackScope(ScopeKind.NESTED_CALLS, "o@1"), (1, 1, "o@1")),
    ],
)
def test_an_inner_call_knows_its_outer_call_and_its_entry(scope, order):
    step = steps_of(scope, facts_of(call("o"), call("i", outer="o"), nested_calls={"o@1": entries(i=2)}))["i"]
    assert (step.parent_ledger_id, step.order) == ("o@1", order)


@pytest.mark.parametrize(
    ("inner", "obstacle"),
    [(SkipReason.EXPIRED, FORGOTTEN), (call("i", has_undo=False), Blocker(NotUndoneReason.NO_UNDO))],
)
def test_an_inner_call_that_stays_and_is_listed_twice_keeps_its_outer_call(inner, obstacle):
    facts = facts_of(call("o"), calls={"i": inner}, nested_calls={"o@1": entries(i=2)})
    step = steps_of(rollback(o=1, i=2), facts)["i"]
    assert (step.parent_ledger_id, step.blocker) == ("o@1", obstacle)


@pytest.mark.parametrize(
    ("was_shared", "orders"), [(False, [(1, 1, "k@1"), (1, 1, "rollback")]), (True, [(1, 0, "")] * 2)]
)
def test_no_order_is_promised_for_a_shared_call_and_its_inner_calls(was_shared, orders):
    holds = {"k": released(was_shared=was_shared)}
    facts = facts_of(call("k", key="k"), call("i"), nested_calls={"k@1": entries(i=2)}, holds=holds)
    assert [step.order for step in steps_of(rollback(k=1), facts).values()] == orders


@pytest.mark.parametrize(
    ("outer", "facts", "expected"),
    [
        (call("o", KEPT), {}, {"o": Blocker(NotUndoneReason.KEPT_BY_OPERATOR)}),
        (call("o", has_undo=False), {}, {"o": Blocker(NotUndoneReason.NO_UNDO)}),
        (call("o", Compensating("", 1, 2), has_undo=False), {}, {"i": None, "o": None}),
        (call("o", ASKED), {}, {"i": None}),
        (call("o", ASKED), {"resumed_by": {"o@1": call("next")}}, {}),
        (call("o", replace(ASKED, unsettled=True)), {}, {"i": None, "o": None}),
        (call("o", nested_ledger_id="first@1"), {}, {"o": None}),
    ],
)
def test_the_state_of_an_outer_call_decides_about_its_inner_calls(outer, facts, expected):
    assert (
        obstacles_of(rollback(o=1), facts_of(outer, call("i"), nested_calls={"o@1": entries(i=2)}, **facts)) == expected
    )


@pytest.mark.parametrize(
    ("scope", "facts", "expected"),
    [
        (rollback(i=1), {}, {"i": PART_OF_K}),
        *(
            (rollback(i=1), {"has_undo_started": {nested_ledger_id: True}}, {"i": None})
            for nested_ledger_id in ("i@1", "o@1", "k@1")
        ),
        *((rollback(i=1)._replace(requester_ids=[asking]), {}, {"i": None}) for asking in "ok"),
        (rollback(i=1), {"calls": {"k": SkipReason.EXPIRED}}, {"i": FORGOTTEN}),
        (one_call("i"), {"calls": {"k": SkipReason.EXPIRED}}, {"i": None}),
        (rollback(i=1), {"calls": {"k": SkipReason.NO_EFFECT}}, {"i": None}),
        (rollback(i=1), {"calls": {"k": call("k", outer="o")}}, {"i": None}),
        (rollback(i=1), {"calls": {"k": call("transaction/k", key="k")}}, {"i": None}),
        (rollback(i=1), {"calls": {"k": call("k", ASKED, key="k")}}, {"i": None}),
        (rollback(i=1), {"calls": {"i": call("i", ASKED, outer="k")}}, {}),
        (
            rollback(i=1),
            {"calls": {"o": call("o", ASKED)}, "resumed_by": {"o@1": call("k", key="k")}},
            {"i": PART_OF_K},
        ),
    ],
)
def test_a_keyed_call_keeps_the_calls_within_it_while_it_stands(scope, facts, expected):
    nested = call("k", key="k"), call("o", outer="k"), call("i", outer="o")
    assert obstacles_of(scope, facts_of(*nested, **facts)) == expected


@pytest.mark.parametrize(
    ("scope", "facts", "pending"),
    [
        (rollback(i=1), {"calls": {"k": None}}, PendingIO(calls={"k": RollbackCandidate("k")})),
        (rollback(i=1), {"has_undo_started": {"k@1": None}}, PendingIO(ledgers_to_read={"k@1": None})),
        (
            rollback(k=1, i=2),
            {"calls": {"k": None}},
            PendingIO(calls={"k": RollbackCandidate("k", "book", 1, entry_number=1)}),
        ),
        (
            rollback(i=1, k=2),
            {"calls": {"k": None}},
            PendingIO(calls={"k": RollbackCandidate("k", "book", 2, entry_number=2)}),
        ),
        (rollback()._replace(requester_ids=["tool"]), {}, PendingIO(calls={"tool": RollbackCandidate("tool")})),
        (rollback(), {"is_fully_released_list_stale": True}, PendingIO(should_read_fully_released=True)),
        (one_call("k"), {"holds": {"k": HoldState()}}, PendingIO(force_release_call_id="k")),
        (
            rollback(k=1),
            {"holds": {"k": HoldState({ORIGINAL_CALLER, HOLDER})}},
            PendingIO(releases={"k": [ORIGINAL_CALLER]}),
        ),
    ],
)
def test_no_call_goes_before_its_facts_are_read(scope, facts, pending):
    assert build_plan(scope, facts_of(call("k", key="k"), call("i", outer="k"), **facts)) == ([], pending)


@pytest.mark.parametrize(
    ("holder", "fact", "has_undo_started", "is_released"),
    [
        (HOLDER, call("h"), False, False),
        (HOLDER, call("h"), None, False),
        (HOLDER, call("h"), True, True),
        (HOLDER, SkipReason.NO_EFFECT, False, True),
        (HOLDER, SkipReason.EXPIRED, False, False),
        (HOLDER, SkipReason.EXPIRED, True, True),
        (Holder("h"), call("h"), True, True),
        (Holder("h"), SkipReason.EXPIRED, True, False),
    ],
)
def test_any_plan_releases_a_hold_that_is_certainly_not_needed(holder, fact, has_undo_started, is_released):
    facts = facts_of(
        call("k", key="k"),
        calls={"h": fact},
        has_undo_started={"h@1": has_undo_started},
        holds={"k": HoldState({holder})},
    )
    assert build_plan(rollback(k=1), facts).pending.releases == ({"k": [holder]} if is_released else {})


@pytest.mark.parametrize(("has_undo_started", "obstacle"), [(False, Blocker(NotUndoneReason.HELD)), (True, None)])
def test_a_holder_keeps_a_call_unless_its_undo_has_begun(has_undo_started, obstacle):
    holds = {"k": HoldState({HOLDER, Holder("unread")})}
    facts = facts_of(call("k", key="k"), call("h"), has_undo_started={"k@1": has_undo_started}, holds=holds)
    assert obstacles_of(rollback(k=1), facts) == {"k": obstacle}


@pytest.mark.parametrize(
    ("scope", "state", "holds", "order"),
    [
        (rollback(a=1, h=3), DONE, released(), "hka"),
        (rollback(h=3), DONE, released(HOLDER, "other"), "hk"),
        (one_call("h"), DONE, released(HOLDER, "other"), "kh"),
        (rollback(h=3), DONE, released(ORIGINAL_CALLER, "other"), "h"),
        (rollback(h=3), DONE, HoldState({HOLDER}, is_undo_forced=True), "h"),
        (rollback(h=3), DONE, HoldState({ORIGINAL_CALLER, Holder("unread")}), "h"),
        (rollback(h=3), KEPT, HoldState({HOLDER}), "h"),
        (rollback(h=3), ASKED, HoldState({HOLDER}), "h"),
        (RollbackScope(ScopeKind.NESTED_CALLS, "h@1"), DONE, released(HOLDER, "h@1"), "k"),
        (RollbackScope(ScopeKind.NESTED_CALLS, "h@1"), DONE, released(HOLDER, "other"), ""),
    ],
)
def test_a_repeated_call_goes_only_with_the_plan_of_its_last_release(scope, state, holds, order):
    calls = call("a"), call("h"), call("k", state, key="k", at_ms=2)
    facts = facts_of(*calls, nested_calls={"h@1": [repetition("a"), repetition("k")]}, holds={"k": holds})
    assert list(steps_of(scope, facts)) == list(order)


@pytest.mark.parametrize(
    ("found", "holds", "reasons"),
    [
        (call("k", key="k"), HoldState({ORIGINAL_CALLER, HOLDER}), ["HELD_BY_OPENER"]),
        (call("k", key="k"), HoldState({HOLDER}), ["HELD"]),
        (call("k", key="k"), HoldState(is_undo_forced=True), []),
        (call("k", key="k", has_undo=False), None, ["NO_UNDO"]),
        (call("k", KEPT, key="k"), HoldState(), ["KEPT_BY_OPERATOR"]),
        (call("k", ASKED, key="k"), HoldState(), []),
        (call("k", KEPT), None, []),
    ],
)
def test_a_repeated_call_that_stays_is_reported_once(found, holds, reasons):
    facts = facts_of(found, nested_calls={"a@1": [repetition("k")], "b@1": [repetition("k")]}, holds={"k": holds})
    assert [left.blocker.reason.name for left in find_retained_shared_calls([], facts)] == reasons
    assert find_retained_shared_calls([step_of(found)], facts) == []


def test_replaced_calls_are_reported_once_and_newest_first():
    scope = rollback()._replace(expired_with_reused_id=entries(a=1, b=2, c=3))
    steps = build_reused_id_steps(scope, [step_of(call("a")), UndoStep(RollbackCandidate("b"), None, FORGOTTEN)])
    assert [(step.call_id, step.blocker) for step in steps] == [("c", FORGOTTEN), ("a", FORGOTTEN)]


OUTER_CALL = RollbackParent(CallRef("o", 1), "o@1", is_resumed=False)
CLAIM = ClaimPosition(None)


def step_of(found, within=None, obstacle=None):
    return UndoStep(RollbackCandidate(found.call.call_id), found, obstacle, within)


@pytest.mark.parametrize(
    ("is_continued", "steps", "older"),
    [
        (False, [step_of(call("a", claims="1"), "b@1"), step_of(call("b"), "o@1")], ""),
        (True, [step_of(call("a", claims="1"), "b@1"), step_of(call("b"), "o@1")], "a"),
        (
            False,
            [step_of(call("a", claims="1"), "q@1"), step_of(call("b", claims="1", nested_ledger_id="q@1"), "o@1")],
            "a",
        ),
        (False, [step_of(call("a"), "b@1"), step_of(call("b"))], "ab"),
        (False, [step_of(call("a"), "b@1"), step_of(call("b"), "a@1")], "ab"),
        (False, [step_of(call("a"), obstacle=PART_OF_K)], ""),
    ],
)
def test_only_shared_calls_and_claims_before_a_question_can_be_older_than_their_outer_call(is_continued, steps, older):
    outer = OUTER_CALL._replace(is_resumed=is_continued)
    assert [found.call.call_id for found in find_possibly_older_calls(outer, steps)] == list(older)


@pytest.mark.parametrize(
    ("claims", "limits_s"),
    [
        ({"inner": {}}, {"inner": 5, "shared": 5}),
        ({"inner": {"held": CLAIM, "free": CLAIM}, "shared": {"free": CLAIM}}, {"inner": 0, "shared": 0}),
        ({"inner": {"free": CLAIM}, "shared": {"held": CLAIM}}, {"inner": 5, "shared": 0}),
        ({"inner": {"held": ClaimPosition(None, (OUTER_CALL.ref,)), "free": CLAIM}}, {}),
    ],
)
def test_the_shortest_wait_for_an_older_call_also_limits_the_calls_around_it(claims, limits_s):
    steps = [step_of(call("inner"), "shared@1"), step_of(call("shared"))]
    assert compute_wait_limits_s(OUTER_CALL, steps, ["held"], claims) == limits_s
