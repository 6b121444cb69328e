"""The rules of the compatibility table: its judge, its known limits and its clock."""

import asyncio
import threading
import time

import pytest

from tests.support.compatibility import lockstep
from tests.support.compatibility.judge import UNDER_WAY, Answer, Expected, Outcome, Violation, find_violations
from tests.support.compatibility.limits import KNOWN_LIMITS, KnownLimit, find_failures, find_unused
from tests.support.processes.verbs import ROOT
from tests.tools.unit.repository.test_documents import anchors

ORDER = Answer("order")
VOUCHER = Answer("voucher")
NOT_DONE = Answer(error="NotDone")
DECLINED = Answer(error="DeclinedError")
STILL_RUNNING = Answer(error=UNDER_WAY)
LIMIT = KnownLimit("poll/.*", Violation.SILENT_MISTAKE, reason="", page="")


@pytest.mark.parametrize(
    ("effects", "answers", "is_wrong"),
    [
        pytest.param(["order"], [ORDER], False, id="done"),
        pytest.param([], [NOT_DONE], False, id="undone"),
        pytest.param(["order"], [STILL_RUNNING], False, id="kept later"),
        pytest.param([], [STILL_RUNNING], False, id="absent later"),
        pytest.param(["order"], [ORDER, ORDER], False, id="replayed"),
        pytest.param(["order"], [NOT_DONE], True, id="ghost write"),
        pytest.param([], [ORDER], True, id="false success"),
        pytest.param(["order"], [Answer("cart+order")], True, id="half done"),
        pytest.param(["order", "order"], [ORDER], True, id="doubled"),
        pytest.param(["order", "order"], [STILL_RUNNING], True, id="doubled later"),
        pytest.param(["order", "voucher"], [VOUCHER], True, id="kept beside its fallback"),
        pytest.param(["order"], [VOUCHER, ORDER], True, id="replay differs"),
    ],
)
def test_effects_that_differ_from_the_answers_are_a_silent_mistake(
    effects: list[str], answers: list[Answer], is_wrong: bool
) -> None:
    assert find_violations(Outcome(effects, answers), Expected()) == ({Violation.SILENT_MISTAKE} if is_wrong else set())


@pytest.mark.parametrize(
    ("outcome", "expected", "violation"),
    [
        (Outcome(["order"], [ORDER]), Expected(needs_order=True), None),
        (Outcome([], [NOT_DONE]), Expected(needs_order=True), Violation.LOST_RESULT),
        (Outcome(["voucher"], [VOUCHER]), Expected(needs_order=True), Violation.LOST_RESULT),
        (Outcome(["voucher"], [VOUCHER]), Expected(needs_result=True), None),
        (Outcome(["voucher"], [VOUCHER, NOT_DONE]), Expected(needs_result=True), Violation.LOST_RESULT),
        (Outcome([], [DECLINED]), Expected(), Violation.WRONG_ERROR),
        (Outcome([], [DECLINED]), Expected(allows_own_error=True), None),
        (Outcome([], [DECLINED]), Expected(needs_own_error=True), None),
        (Outcome([], [NOT_DONE]), Expected(needs_own_error=True), Violation.WRONG_ERROR),
        (Outcome(["order"], [NOT_DONE], alerts=1), Expected(allows_alert=True), None),
        (Outcome(["order"], [NOT_DONE], alerts=1), Expected(), Violation.NEEDLESS_ALERT),
        (Outcome(["order"], [ORDER], alerts=1), Expected(allows_alert=True), Violation.NEEDLESS_ALERT),
        (Outcome(["order"], [ORDER], waited_s=10), Expected(max_wait_s=10), None),
        (Outcome(["order"], [ORDER], waited_s=11), Expected(max_wait_s=10), Violation.LONG_WAIT),
    ],
)
def test_a_truthful_outcome_can_still_fall_short(
    outcome: Outcome, expected: Expected, violation: Violation | None
) -> None:
    assert find_violations(outcome, expected) == ({violation} if violation else set())


def test_a_limit_excuses_only_its_violation_in_its_rows() -> None:
    assert not find_failures("poll/async/undo/422", {Violation.SILENT_MISTAKE}, [LIMIT])
    assert find_failures("long_poll/async/undo/422", {Violation.SILENT_MISTAKE}, [LIMIT]) == ["it is silently wrong"]
    both = {Violation.SILENT_MISTAKE, Violation.LOST_RESULT}
    assert find_failures("poll/async/undo/422", both, [LIMIT]) == ["it loses a result"]


def test_a_limit_that_is_fixed_fails() -> None:
    (failure,) = find_failures("poll/async/undo/422", set(), [LIMIT])
    assert "remove the row" in failure


def test_a_limit_without_a_row_is_unused() -> None:
    assert find_unused([LIMIT], ["one_write/async/undo/422"]) == [LIMIT]
    assert not find_unused([LIMIT], ["one_write/async/undo/422", "poll/async/undo/422"])


@pytest.mark.parametrize("limit", KNOWN_LIMITS, ids=lambda limit: limit.page)
def test_each_limit_names_a_section_of_the_reference(limit: KnownLimit) -> None:
    file, anchor = limit.page.split("#")
    assert anchor in anchors(ROOT / "docs" / "reference" / file)


def test_the_clock_stands_while_a_thread_works_and_jumps_while_it_waits() -> None:
    async def main() -> tuple[float, float]:
        loop = asyncio.get_running_loop()
        an_hour_later = threading.Event()
        loop.call_later(3600, an_hour_later.set)

        def work() -> tuple[float, float]:
            time.sleep(0.05)
            after_work_s = loop.time()
            an_hour_later.wait()
            return after_work_s, loop.time()

        return await asyncio.to_thread(work)

    assert lockstep.run(main()) == (0, 3600)
