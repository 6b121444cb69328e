"""The rules of the compatibility table: what is worse, what is excused, and its clock."""

import asyncio
import threading
import time

import pytest

from tests.releases.table import lockstep
from tests.releases.table.corrections import CORRECTIONS, Correction
from tests.releases.table.outcome import UNDER_WAY, Answer, Loss, Outcome, losses
from tests.support.processes.verbs import ROOT

ORDER = Answer("order")
NOT_DONE = Answer(error="NotDone")
OUTCOMES = {
    "done": Outcome(["order"], [ORDER]),
    "done after a backoff": Outcome(["order"], [ORDER], waited_s=10),
    "done slowly": Outcome(["order"], [ORDER], waited_s=11),
    "fallback": Outcome(["voucher"], [Answer("voucher")]),
    "undone": Outcome([], [NOT_DONE]),
    "undone slowly": Outcome([], [NOT_DONE], waited_s=40),
    "refused": Outcome([], [Answer(error="DeclinedError")]),
    "escalated": Outcome(["order"], [NOT_DONE], alerts=1),
    "ghost write": Outcome(["order"], [NOT_DONE]),
    "false success": Outcome([], [ORDER]),
    "doubled": Outcome(["order"] * 2, [ORDER]),
    "tripled": Outcome(["order"] * 3, [ORDER]),
    "kept later": Outcome(["order"], [Answer(error=UNDER_WAY)]),
    "absent later": Outcome([], [Answer(error=UNDER_WAY)]),
    "doubled later": Outcome(["order"] * 2, [Answer(error=UNDER_WAY)]),
    "replayed": Outcome(["order"], [ORDER, ORDER]),
    "replay raises": Outcome(["order"], [ORDER, Answer(error="AttributeError")]),
    "replay differs": Outcome(["order"], [Answer("voucher"), ORDER]),
}


@pytest.mark.parametrize(
    ("released", "now", "expected"),
    [
        ("done", "undone", {Loss.RESULT}),
        ("done", "fallback", {Loss.RESULT}),
        ("done", "kept later", {Loss.RESULT}),
        ("done", "escalated", {Loss.RESULT, Loss.ALERT}),
        ("done", "doubled", {Loss.TRUTH}),
        ("done", "done slowly", {Loss.TIME}),
        ("doubled", "tripled", {Loss.TRUTH}),
        ("undone", "false success", {Loss.TRUTH}),
        ("undone", "escalated", {Loss.ALERT}),
        ("undone", "undone slowly", {Loss.TIME}),
        ("undone", "absent later", {Loss.ERROR}),
        ("escalated", "ghost write", {Loss.TRUTH}),
        ("kept later", "doubled later", {Loss.TRUTH}),
        ("replayed", "replay raises", {Loss.RESULT}),
        ("replayed", "replay differs", {Loss.TRUTH}),
        ("done slowly", "undone", {Loss.RESULT}),
        ("undone slowly", "escalated", {Loss.ALERT}),
    ],
)
def test_a_step_back_is_worse_and_its_reverse_is_not(released: str, now: str, expected: set[Loss]) -> None:
    assert losses(OUTCOMES[now], OUTCOMES[released]) == expected
    assert not losses(OUTCOMES[released], OUTCOMES[now])


@pytest.mark.parametrize("name", OUTCOMES)
def test_an_equal_outcome_is_not_worse(name: str) -> None:
    assert not losses(OUTCOMES[name], OUTCOMES[name])


def test_undoing_a_call_that_the_release_finished_later_is_worse() -> None:
    assert losses(OUTCOMES["undone"], OUTCOMES["kept later"]) == {Loss.RESULT}


def test_a_backoff_is_not_worse() -> None:
    assert not losses(OUTCOMES["done after a backoff"], OUTCOMES["done"])


def test_any_other_error_class_is_worse_because_a_handler_misses_it() -> None:
    assert losses(OUTCOMES["refused"], OUTCOMES["undone"]) == {Loss.ERROR}
    assert losses(OUTCOMES["undone"], OUTCOMES["refused"]) == {Loss.ERROR}


def test_a_correction_excuses_only_its_rows_and_never_a_silent_mistake() -> None:
    correction = Correction("0.4.0", "poll/.*", {Loss.ALERT, Loss.TRUTH}, "a fix")
    assert correction.excused("0.4.0", "poll/async/undo/422") == {Loss.ALERT}
    assert not correction.excused("0.5.0", "poll/async/undo/422")
    assert not correction.excused("0.4.0", "long_poll/async/undo/422")


@pytest.mark.parametrize("quotation", ["new fix", "old fix", "feature", "unwritten", ""])
def test_only_a_later_versions_corrections_count(quotation: str) -> None:
    changelog = "\n## 0.5.0 (date)\n### Fixed\nnew fix\n### Added\nfeature\n## 0.4.0 (date)\n### Fixed\nold fix"
    assert Correction("0.4.0", ".*", set(), quotation).is_named_in(changelog) == (quotation == "new fix")


@pytest.mark.parametrize("correction", CORRECTIONS, ids=lambda correction: correction.rows)
def test_the_changelog_names_each_correction(correction: Correction) -> None:
    assert correction.is_named_in((ROOT / "CHANGELOG.md").read_text("utf-8"))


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
