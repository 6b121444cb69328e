"""The fused path without one of its statements: the comparison with the fold notices each time.

The mutants are made from the source, so a new check or a new change of a record gets its mutant by itself.
"""

import ast
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from unittest import mock

import pytest

from epochfence.log.repeated_undos import RepeatedUndoDetector
from tests.property import test_fused_path as proof
from tests.support.logs.both_paths import live_at_random
from tests.support.mutants.swap import Mutant, in_place

MODULES = ("calls", "ledgers", "events", "path", "rows", "reading")
INVARIANTS = "if find_"
"""These checks are true only after another bug. The last test has one."""


def is_check_or_change(node: ast.AST) -> bool:
    if isinstance(node, ast.Raise | ast.AugAssign):
        return isinstance(node, ast.Raise) or isinstance(node.target, ast.Attribute)
    return isinstance(node, ast.Assign) and ast.unparse(node.targets[0]).startswith("after.")


def mutants() -> Iterator[Mutant]:
    for module in (f"epochfence.engine.fused.{name}" for name in MODULES):
        source = Path(import_module(module).__file__).read_text("utf-8")
        lines = source.split("\n")
        for function in (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.FunctionDef)):
            for node in filter(is_check_or_change, ast.walk(function)):
                shown = lines[node.lineno - 2] if isinstance(node, ast.Raise) else lines[node.lineno - 1]
                edited = [*lines[: node.lineno - 1], " " * node.col_offset + "pass", *lines[node.end_lineno :]]
                yield Mutant(f"{function.name}: {shown.strip()}", module, source, "\n".join(edited), "")


def compare_with_the_fold(module: str) -> None:
    """The quickest comparisons come first."""
    if module.endswith((".rows", ".reading")):
        proof.test_a_row_is_accepted_only_without_an_effect_that_may_stand()
        proof.test_no_damage_of_a_row_is_accepted_that_the_decoder_refuses()
        proof.test_a_length_outside_of_the_value_is_not_followed()
    for name in proof.STORIES:
        proof.test_no_event_of_a_usual_call_falls_back(name)
    proof.test_ids_that_admission_refuses_are_not_opened()
    proof.test_an_unknown_id_is_undecodable_until_it_is_registered()
    # The detector diverts this event for a reason of its own, which would hide the fused path's check.
    with mock.patch.object(RepeatedUndoDetector, "may_be_relevant", return_value=False):
        proof.test_a_compensation_that_keeps_the_effect_is_left_to_the_fold()
    proof.test_late_successes_that_look_usual_and_are_not()
    proof.test_each_end_of_a_doubt_is_counted_on_both_paths()
    for seed in range(4):
        live_at_random(seed, 1_500)
    proof.test_each_damage_of_each_byte_of_an_event("failed")


@pytest.mark.rotating
@pytest.mark.parametrize("mutant", [one for one in mutants() if INVARIANTS not in one.name], ids=lambda one: one.name)
def test_a_mutant_of_the_fused_path_is_caught(mutant: Mutant) -> None:
    with in_place(mutant), pytest.raises((AssertionError, AttributeError, ValueError, pytest.fail.Exception)):
        compare_with_the_fold(mutant.module)


@pytest.mark.parametrize(
    ("name", "story"),
    [
        ("_start_compensation_epoch: after.live_epoch += 1", "reported"),
        ("_start_compensation_epoch: after.kind = Kind.COMPENSATION", "reported"),
        ("decide: after.commit_seq = ledger.newest_entry_seq", "a ledger"),
    ],
)
def test_a_step_that_breaks_an_invariant_is_left_to_the_fold(name: str, story: str) -> None:
    with in_place(next(mutant for mutant in mutants() if mutant.name == name)):
        assert proof.told(proof.STORIES[story]).fell_back > 0


def test_the_comparison_accepts_the_real_code() -> None:
    compare_with_the_fold("epochfence.engine.fused.reading")
