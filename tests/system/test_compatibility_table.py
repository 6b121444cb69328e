"""A program that ended well on a release ends well now, also on its failure paths."""

from fnmatch import filter as matching

import pytest

from tests.support.releases.table.corrections import CORRECTIONS
from tests.support.releases.table.outcome import Loss, losses, silent_mistakes
from tests.support.releases.table.versions import (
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
    caught = regressions(table, "0.5.0", "0.4.0")
    for pattern, loss in REGRESSIONS_OF_0_5_0.items():
        assert {loss in caught.get(row, ()) for row in matching(table["0.4.0"], pattern)} == {True}, pattern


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
    if worse := complaints(table):
        summary = f"{len(worse)} rows are worse than on a release. To play one: make compatibility ROWS=<row>"
        details = [describe(table, row, remarks) for row, remarks in worse.items()]
        pytest.fail("\n".join([summary, *details]), pytrace=False)
    check_that_each_correction_is_needed(table)
