"""A slice of the black box with bystanders. `python -m tests.support.black_box --bystanders --show SEED` prints one.

A seed beside a mutant or a limit is the first that shows it. If a change moves that, the test searches on from there.
"""

from contextlib import contextmanager
from functools import cache
from unittest import mock

import pytest

from epochfence import agents
from epochfence.agents.tool_options import FencedTool
from epochfence.calls.undoing import rules
from epochfence.clients.tool_errors import returned_errors
from epochfence.clients.tool_errors.returned_errors import ErrorResult, ResultDeclaration
from tests.support.black_box.bystanders.limits import Limit
from tests.support.black_box.bystanders.plan import KINDS, TIMEOUT_S
from tests.support.black_box.bystanders.play import play_bystanders
from tests.support.black_box.bystanders.store import OUTSIDER
from tests.support.black_box.bystanders.undos import list_undo_names

SHARE = range(150)
SEARCH_LENGTH = 1_000
play = cache(play_bystanders)


@pytest.mark.rotating
@pytest.mark.parametrize("first", SHARE[::25])
def test_the_fence_harms_nothing_that_its_call_did_not_write(first):
    assert {seed: faults for seed in range(first, first + 25) if (faults := play(seed).faults)} == {}


@pytest.mark.parametrize("seed", range(3))
def test_a_seed_is_the_same_each_time(seed):
    assert play_bystanders(seed).trace == play(seed).trace


# ---- what the seeds draw --------------------------------------------------------------------------------------------


def has_write(is_wanted):
    """Among the changes that were made after the start."""
    return lambda run: any(is_wanted(one) for one in run.store.journal if one.at_s > 0 and one.old != one.new)


def has_call(is_wanted):
    return lambda run: any(is_wanted(call) for call in run.history.calls.values() if call.ids)


def has_line(*parts):
    return lambda run: any(all(part in line for part in parts) for line in run.trace)


def is_by_tool(write):
    return write.author != OUTSIDER and not write.is_undo


def list_creations(run):
    return [one for one in run.store.journal if one.cell[0] == "notes" and not one.is_undo and not one.old and one.new]


def reuses_an_undone_id(run):
    undos = [one for one in run.store.journal if one.is_undo and one.old and not one.new]
    return any(new.cell == undo.cell and new.at_s > undo.at_s for new in list_creations(run) for undo in undos)


def lands_after_its_answer(run):
    writes = filter(is_by_tool, run.store.journal)
    pairs = [(write, run.history.find_call(write.author)) for write in writes]
    return any(call.must_stand and write.at_s > call.last_active_s + 1 for write, call in pairs)


def lands_between_deadline_and_result(run):
    late_calls = [call for call in run.history.calls.values() if call.late_result_s and call.tool.undo]
    writes = list(filter(is_by_tool, run.store.journal))
    return any(
        one.author in call.ids and one.at_s > call.started_s + TIMEOUT_S for call in late_calls for one in writes
    )


def is_undone_after_the_wait(run):
    return has_write(lambda one: one.is_undo and one.at_s > run.history.abandoned_waits[0])(run)


CASES = {
    "an older record is overwritten": has_write(lambda one: is_by_tool(one) and "'old" in str(one.old) and one.new),
    "an older record is deleted": has_write(lambda one: is_by_tool(one) and "'old" in str(one.old) and not one.new),
    "a record is created": has_write(lambda one: is_by_tool(one) and one.cell[0] == "notes" and not one.old),
    "a name exists": has_line("gets", "already exists"),
    "an id is reused": reuses_an_undone_id,
    "the outsider creates": has_write(lambda one: one.author == OUTSIDER and not one.old),
    "the outsider overwrites": has_write(lambda one: one.author == OUTSIDER and one.old and one.new),
    "the outsider deletes": has_write(lambda one: one.author == OUTSIDER and not one.new),
    "an answer precedes its effect": lands_after_its_answer,
    "an undo cancels a queued job": lambda run: run.plan.is_calm and run.network.cancelled,
    "a late result follows a ghost write": lands_between_deadline_and_result,
    "a rollback outlasts its caller's wait": lambda run: (
        has_line("stops waiting")(run) and is_undone_after_the_wait(run)
    ),
    "a transaction's wait is cut off": lambda run: has_line("are being undone")(run) and is_undone_after_the_wait(run),
    "a tool returns a text as its error": has_line("the tool returns 'Error"),
    "a tool returns a mapping as its error": has_line("the tool returns {'error'"),
    "a tool returns only a detail": has_line("the tool returns {'detail'"),
    "a tool returns False": has_line("the tool returns False"),
    "an undo returns a 404": has_line("the undo returns", "404"),
    "an undo returns a 409": has_line("the undo returns", "409"),
    'an undo returns a 503 with "not found"': has_line("the undo returns", "503", "not found"),
    "an undo returns a record with a 503": has_line("the undo returns", "'status': 503"),
    "an undo is beneath a later call": has_call(lambda call: call.is_beneath_later_call),
    "an undo is beneath an edit": has_call(lambda call: call.is_beneath_edit),
    "a replica crashes": has_line("crashes"),
}


@pytest.mark.parametrize("case", CASES)
def test_the_share_draws(case):
    assert any(CASES[case](play(seed)) for seed in SHARE)


@pytest.mark.parametrize("undo", list_undo_names())
def test_the_share_runs_each_undo(undo):
    assert any(has_call(lambda call: call.tool.undo == undo and call.undo_runs)(play(seed)) for seed in SHARE)


@pytest.mark.parametrize("deferred", [None, True, False])
def test_the_share_undoes_a_tool_with_each_declaration(deferred):
    assert any(has_call(lambda call: call.tool.deferred is deferred and call.undo_runs)(play(seed)) for seed in SHARE)


@pytest.mark.parametrize("name", ["fenced", *sorted({f"fenced_{kind}" for kind in KINDS.values()})])
def test_the_share_calls_a_tool_of_each_decorator(name):
    seed = next(seed for seed in SHARE if has_call(lambda call: call.tool.decorator == name)(play(seed)))
    with mock.patch.object(agents, name, wraps=getattr(agents, name)) as decorator:
        play_bystanders(seed)
    assert decorator.called


# ---- what the judge notices -----------------------------------------------------------------------------------------


def find_run(first_seed, is_wanted, **options):
    runs = (play_bystanders(seed, **options) for seed in range(first_seed, first_seed + SEARCH_LENGTH))
    return next(filter(is_wanted, runs))


def has_fault(kind, *parts):
    return lambda run: any(kind in one and all(part in detail for part in parts) for one, detail in run.faults)


def schedule_one_late_undo(inputs, schedule_stages=rules.schedule_stages):
    schedule = schedule_stages(inputs)
    if inputs.has_result:
        del schedule[rules.UndoStage.IMMEDIATE]
    return schedule


@contextmanager
def schedule_one_unchecked_undo():
    """The check for a later edit would spare the write that a late undo meets."""
    with MUTANTS["one undo that waits"], MUTANTS["no recheck"]:
        yield


def overwrites_after_the_wait(run):
    return has_line("are being undone")(run) and has_fault("harms a bystander")(run)


def override_deferred(value):
    return mock.patch.object(FencedTool, "deferred", property(lambda tool: value, lambda tool, declared: None))


MUTANTS = {
    "always deferred": override_deferred(True),
    "never deferred": override_deferred(False),
    "one undo that waits": mock.patch.object(rules, "schedule_stages", schedule_one_late_undo),
    "undo errors ignored": mock.patch.object(ResultDeclaration, "check_undo_result"),
    "only transient undo errors": mock.patch.object(ErrorResult, "reports_absence", return_value=True),
    '"not found" wins': mock.patch.object(ErrorResult, "reports_absence", ErrorResult.is_not_found),
    "the old state is an error": mock.patch.object(returned_errors, "_is_equal", return_value=False),
    'no "already exists"': mock.patch("epochfence.calls.older_records.has_conflict", return_value=False),
    "no recheck": mock.patch.object(FencedTool, "rechecks", False),
    "one late, unchecked undo": schedule_one_unchecked_undo(),
}
HARMS = [
    ("always deferred", "a reused id is deleted", has_fault("an undo harms", "'notes'", "new=None"), 58),
    ("always deferred", "a record comes back", has_fault("brings back", "'origin': 'write"), 33),
    ("always deferred", "a later edit is lost", has_fault("harms a bystander", "'files'", "new={"), 41),
    ("always deferred", "the runs differ", has_fault("differs from the unfenced run"), 33),
    ("always deferred", "an undo runs twice", has_fault("does not run once"), 11),
    ("never deferred", "a queued write stays", has_fault("wrong in the end"), 4),
    ("one late, unchecked undo", "a later write is lost", overwrites_after_the_wait, 527),
    ("one undo that waits", "a ghost write stands", has_fault("a ghost write outlasts its result"), 200),
    ("one undo that waits", "a job is not cancelled", has_fault("a queued job is not cancelled"), 80),
    ("undo errors ignored", "the report is wrong", has_fault("reported undone, but stands"), 44),
    ("only transient undo errors", "the report is wrong", has_fault("reported undone, but stands"), 44),
    ('"not found" wins', "the report is wrong", has_fault("reported undone, but stands"), 240),
    ("the old state is an error", "a rollback never ends", has_fault("hang"), 106),
    ('no "already exists"', "an older file is deleted", has_fault("harms a bystander", "old.md", "new=None"), 14),
    ("no recheck", "an edit of a file is lost", has_fault("harms a bystander", "'files'"), 7),
    ("no recheck", "an edit of a note is lost", has_fault("harms a bystander", "'notes'"), 38),
]


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("mutant", "shows_harm", "first_seed"),
    [pytest.param(mutant, *rest, id=f"{mutant}: {harm}") for mutant, harm, *rest in HARMS],
)
def test_each_rule_is_needed(mutant, shows_harm, first_seed):
    with MUTANTS[mutant]:
        run = find_run(first_seed, shows_harm)
    assert play(run.plan.seed).faults == []


LIMITS = [
    (Limit.UNDECLARED_202, has_fault("wrong in the end"), 20),
    (Limit.UNCHECKED_ID, has_fault("an undo harms", "'notes'", "new=None"), 76),
    (Limit.LATE_DELETE_BY_ID, has_fault("an undo harms", "'notes'", "new=None"), 17),
    (Limit.NAME_WITHOUT_BEFORE, has_fault("harms a bystander", "old.md", "new=None"), 92),
    (Limit.ERROR_AS_OLD_STATE, has_fault("differs from the unfenced run"), 4),
    (Limit.STALE_BEFORE, has_fault("harms another call"), 68),
    (Limit.UNCHECKED_EDIT, has_fault("harms a bystander", "'files'"), 8),
    (Limit.UNCHECKED_EDIT, has_fault("harms another call", "'notes', 3"), 196),
    (Limit.EQUAL_EDIT, has_fault("wrong in the end", "'teams'"), 24),
    (Limit.EDIT_OF_CREATED_RECORD, has_fault("brings back"), 3),
]


@pytest.mark.parametrize(("limit", "shows_harm", "first_seed"), [pytest.param(*row, id=row[0].name) for row in LIMITS])
def test_a_limit_fails_if_it_is_let_in(limit, shows_harm, first_seed):
    run = find_run(first_seed, shows_harm, let_in=[limit])
    assert play(run.plan.seed).faults == []


def test_each_limit_is_tested():
    assert {limit for limit, *_ in LIMITS} == set(Limit)
