"""A pytest plugin that runs a share of a large matrix of seeds or cases, and deselects the rest.

    @pytest.mark.rotating                              # a fifth of the test's cases
    @pytest.mark.rotating(one_in=3, each="framework")  # a third of each framework's cases

`EPOCHFENCE_TEST_ROTATION` is a number that chooses the share. `one_in` consecutive numbers cover all cases. The runner
of the suites derives it from the commit. If it is `all` or not set, as in plain pytest, every case runs.
"""

import os
import subprocess
from collections import defaultdict
from collections.abc import Iterable
from hashlib import sha256
from pathlib import Path

import pytest

VARIABLE = "EPOCHFENCE_TEST_ROTATION"
ALL = "all"
ONE_IN = 5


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
    # In the order of a matrix, every fifth case could have the same value of a parameter.
    shuffled = sorted(set(names), key=lambda name: sha256(name.encode()).digest())
    shares = min(one_in, len(shuffled))
    return {name for index, name in enumerate(shuffled) if index % shares == int(rotation) % shares}


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    matrices = defaultdict(set)
    for item in items:
        if mark := item.get_closest_marker("rotating"):
            value = repr(item.callspec.params[mark.kwargs["each"]]) if "each" in mark.kwargs else None
            test = item.nodeid.partition("[")[0]
            matrices[test, value, mark.kwargs.get("one_in", ONE_IN)].add(item.nodeid)
    left_out = set()
    for (_, _, one_in), names in matrices.items():
        left_out |= names - choose(names, one_in)
    if left_out:
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in left_out])
        items[:] = [item for item in items if item.nodeid not in left_out]
