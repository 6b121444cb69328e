"""The paths and the example of tests/README.md, and the map in docs/internals/architecture.md."""

import re
from pathlib import Path

from tests.support.markdown import blocks
from tests.support.runner.suites import PARTS

TESTS = Path(__file__).parents[3]
README = (TESTS / "README.md").read_text("utf-8")


def test_each_path_of_the_map_exists():
    patterns = re.findall(r"`([a-z*]+/[a-z_*./]*)`", README)
    assert patterns
    assert [pattern for pattern in patterns if not any(TESTS.glob(pattern))] == []


def test_each_part_of_the_architecture_names_sources_and_tests_that_exist():
    page = (TESTS.parent / "docs/internals/architecture.md").read_text("utf-8")
    parts = re.findall(r"^\| \[(the [^]]*)\].*`tests/(\w+)` \|$", page, re.MULTILINE)
    assert tuple(folder for _, folder in parts) == PARTS
    for title, folder in parts:
        section = page.partition(f"## T{title[1:]}\n")[2].partition("\n## ")[0]
        rows = [line.split("|")[2:4] for line in section.splitlines() if line.startswith("| ")][1:]
        assert rows
        for sources, tests in rows:
            paths = [TESTS.parent / "processor/epochfence" / name for name in re.findall(r"`(.*?)`", sources)]
            paths += [TESTS / folder / name for name in re.findall(r"`(.*?)`", tests)]
            assert [path for path in paths if not path.exists()] == []


def test_the_example_passes():
    (example,) = blocks(README, "python")
    names = {}
    exec(example, names)
    names["test_a_write_that_lands_after_its_timeout_is_undone"]()
