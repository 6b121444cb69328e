"""A program that ended well on a release ends well now, also on its failure paths."""

from fnmatch import filter as matching

import pytest

from tests.releases.table.corrections import CORRECTIONS
from tests.releases.table.outcome import Loss, losses, silent_mistakes
from tests.releases.table.versions import (
    THIS_TREE,
    TIMEOUT_S,
    Table,
    complaints,
    describe,
    play_table,
    regressions,
)

REGRESSIONS_OF_0_5_0 = {
    "async_under_plain_decorator/*/503_for_3s": Loss.TRUTH,
    "forgotten_await/*/none": Loss.TRUTH,
    "unchecked_status/*/finish/503_for_3s": Loss.ALERT,
    "read_back_with_lookup/*/read_404": Loss.RESULT,
    "reads_field_beside_unlogged_client/*/422": Loss.RESULT,
    "model_retry_after_failed_read/*/read_timeout": Loss.ALERT,
    "inner_failure_caught_on_resource/*/undo/request_lost": Loss.RESULT,
}
REGRESSIONS_OF_0_6_0 = {
    "crossed-urllib-from_error-*/answer_lost": Loss.TRUTH,
    "crossed-httpx-from_error-base_class/*/504_after_write": Loss.TRUTH,
    "own_status_constant/*/504_after_write": Loss.TRUTH,
    "own_status_undeclared/*": Loss.RESULT,
}
NEVER_WORKED = {"forgotten_await", "forgotten_await_in_dict", "returns_task"}


def check_that_the_programs_work(table: Table) -> None:
    """A program with a typo would fail alike on every version."""
    healthy = matching(table["0.5.0"], "*/undo/none")
    assert len(healthy) >= 50
    for row in healthy:
        outcome = table["0.5.0"][row]
        works = "order" in outcome.effects and not outcome.alerts and not silent_mistakes(outcome)
        assert works or row.partition("/")[0] in NEVER_WORKED, row


def check_that_known_regressions_are_caught(table: Table) -> None:
    for version, earlier, known in (("0.5.0", "0.4.0", REGRESSIONS_OF_0_5_0), ("0.6.0", "0.5.0", REGRESSIONS_OF_0_6_0)):
        caught = regressions(table, version, earlier)
        for pattern, loss in known.items():
            assert {loss in caught.get(row, ()) for row in matching(table[earlier], pattern)} == {True}, pattern


def check_that_no_wrapped_error_hides_a_write(table: Table) -> None:
    """The backend alone judges these rows, because some were wrong on every release."""
    outcomes = table[THIS_TREE]
    assert not [row for row in matching(outcomes, "crossed-*") if silent_mistakes(outcomes[row])]
    finished = matching(outcomes, "crossed-*/finish/answer_lost")  # of each client, so each reaches the backend
    assert {tuple(outcomes[row].effects) for row in finished} == {("order",)}


def check_that_each_correction_is_needed(table: Table) -> None:
    for correction in CORRECTIONS:
        assert any(
            losses(table[THIS_TREE][row], released) & correction.excused(correction.release, row)
            for row, released in table[correction.release].items()
        ), f"this correction excuses nothing: {correction.rows}"


@pytest.mark.cold_start
@pytest.mark.timeout(TIMEOUT_S + 60)
def test_no_row_is_worse_than_on_a_release() -> None:
    """This is one test, because each worker of pytest would play the table again for a fixture."""
    table = play_table()
    check_that_the_programs_work(table)
    check_that_known_regressions_are_caught(table)
    check_that_no_wrapped_error_hides_a_write(table)
    if worse := complaints(table):
        summary = f"{len(worse)} rows are worse than on a release. To play one: make compatibility ROWS=<row>"
        details = [describe(table, row, remarks) for row, remarks in worse.items()]
        pytest.fail("\n".join([summary, *details]), pytrace=False)
    check_that_each_correction_is_needed(table)
