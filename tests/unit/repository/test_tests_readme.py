"""The paths and the example of tests/README.md."""

import re
from pathlib import Path

from tests.support.markdown import blocks

TESTS = Path(__file__).parents[2]
README = (TESTS / "README.md").read_text("utf-8")


def test_each_path_of_the_map_exists():
    patterns = re.findall(r"`([a-z*]+/[a-z_*./]*)`", README)
    assert patterns
    assert [pattern for pattern in patterns if not any(TESTS.glob(pattern))] == []


def test_the_example_passes():
    (example,) = blocks(README, "python")
    names = {}
    exec(example, names)
    names["test_a_write_that_lands_after_its_timeout_is_undone"]()
