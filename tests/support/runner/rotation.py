"""A pytest plugin that runs a share of a large matrix of seeds or cases, and deselects the rest.

    @pytest.mark.rotating                              # an eighth of the test's cases
    @pytest.mark.rotating(one_in=3, each="framework")  # a third of each framework's cases
    pytestmark = pytest.mark.rotating(files="peers")   # an eighth of the files in this group, each one whole

`EPOCHFENCE_TEST_ROTATION` is a number that chooses the share. `one_in` consecutive numbers cover all cases. The runner
of the suites derives it from the commit. If it is `all` or not set, as in plain pytest, every case runs.
"""

import os
import subprocess
from collections import defaultdict
from collections.abc import Iterable
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

import pytest

VARIABLE = "EPOCHFENCE_TEST_ROTATION"
ALL = "all"
ONE_IN = 8


def derive_from_commit(checkout: Path) -> str:
    """The variable's value for the current commit. Outside a git checkout every case runs."""
    try:
        commit = subprocess.run(["git", "rev-parse", "HEAD"], cwd=checkout, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError):
        return ALL
    return str(int(commit[:6], 16))


def choose(names: Iterable[str], one_in: int = ONE_IN) -> set[str]:
    """The current share of the names: at least one."""
    rotation = os.environ.get(VARIABLE) or ALL
    if rotation == ALL:
        return set(names)
    if not rotation.isdecimal():
        raise pytest.UsageError(f"{VARIABLE} must be a number or {ALL}, it is {rotation!r}")
    # In the order of a matrix, every eighth case could have the same value of a parameter.
    shuffled = sorted(set(names), key=lambda name: sha256(name.encode()).digest())
    shares = min(one_in, len(shuffled))
    return {name for index, name in enumerate(shuffled) if index % shares == int(rotation) % shares}


class _Case(NamedTuple):
    """A test or a file, and the matrix whose cases it takes turns with."""

    name: str
    matrix: str
    one_in: int


def _find_case(item: pytest.Function, one_in: int = ONE_IN, each: str = "", files: str = "") -> _Case:
    if files:
        return _Case(item.path.name, files, one_in)
    test = item.nodeid.partition("[")[0]
    value = item.callspec.params[each] if each else None
    return _Case(item.nodeid, f"{test} {value!r}", one_in)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    cases = {}
    for item in items:
        if mark := item.get_closest_marker("rotating"):
            cases[item] = _find_case(item, *mark.args, **mark.kwargs)
    matrices = defaultdict(set)
    for case in cases.values():
        matrices[case.matrix, case.one_in].add(case.name)
    chosen = {name for (_, one_in), names in matrices.items() for name in choose(names, one_in)}
    if left_out := {item for item, case in cases.items() if case.name not in chosen}:
        config.hook.pytest_deselected(items=list(left_out))
        items[:] = [item for item in items if item not in left_out]
