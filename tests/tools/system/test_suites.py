"""The runner of the suites decides whether CI is green, so it must not be green for the wrong reason."""

import os
import re
import shutil
import subprocess
from pathlib import Path
from unittest import mock

import pytest
import yaml

from epochfence.testing.brokers import skip_or_fail
from tests.support.runner import suites
from tests.support.runner.suites import (
    ONE_PLUGIN,
    ROOT,
    SUITES,
    TESTS_OF_COMPILED,
    Outcome,
    run_suite,
    suites_named,
    verdict,
)

PASSES = "def test_it(): pass\n"
FAILS = "def test_it(): assert False\n"
SKIPS = "import pytest\ndef test_it(): pytest.skip('no engine')\n"
BROKEN_FIXTURE = "import pytest\n@pytest.fixture\ndef f(): raise OSError\ndef test_it(f): pass\n"
NO_MODULE = "import there_is_no_such_module\n"
DIES = "import os\ndef test_it(): os._exit(3)\n"


def suite(tmp_path: Path, *files: str) -> Outcome:
    for number, text in enumerate(files):
        (tmp_path / f"test_{number}.py").write_text(text)
    with mock.patch.object(suites, "ROOT", tmp_path):
        return run_suite("probe", tmp_path, **ONE_PLUGIN)


@pytest.mark.parametrize(
    ("files", "line", "ran", "good"),
    [
        ([PASSES, SKIPS], "SUITE probe: 1 passed, 0 failed, 1 skipped", True, True),
        ([PASSES, FAILS], "SUITE probe: 1 passed, 1 failed, 0 skipped", True, False),
        ([PASSES, BROKEN_FIXTURE], "SUITE probe: 1 passed, 1 failed, 0 skipped", True, False),
        ([NO_MODULE], "SUITE probe: 0 passed, 1 failed, 0 skipped", True, False),
        ([DIES], "SUITE probe: BROKEN, pytest did not come to its end", False, False),
        ([SKIPS], "SUITE probe: SKIPPED, it ran no test", False, False),
        ([], "SUITE probe: SKIPPED, it ran no test", False, False),
    ],
)
def test_the_outcome_of_a_suite_is_printed_and_judged(
    files: list[str], line: str, ran: bool, good: bool, tmp_path: Path
) -> None:
    outcome = suite(tmp_path, *files)
    assert (outcome.line(), outcome.ran()) == (line, ran)
    assert verdict([outcome], require_all=False) is good


def test_a_suite_that_is_not_there_ran_no_test(tmp_path: Path) -> None:
    assert not run_suite("probe", tmp_path / "nothing").ran()


@pytest.mark.parametrize("idle", [Outcome("idle"), Outcome("idle", skipped=3)])
def test_where_all_suites_are_required_one_that_ran_nothing_fails_the_run(idle: Outcome) -> None:
    busy = Outcome("busy", passed=5)
    assert verdict([busy, idle], require_all=False)
    assert not verdict([busy, idle], require_all=True)
    assert verdict([busy], require_all=True)


def test_the_compiled_suite_has_every_test_that_the_others_leave_to_it() -> None:
    marked = [path for path in ROOT.glob("tests/**/test_*.py") if re.search(r"mark\.once\b", path.read_text("utf-8"))]
    assert marked
    for path in marked:
        assert path.relative_to(ROOT).parts[2] not in ("unit", "replay", "smoke"), "it would run a second time"
        assert str(path.relative_to(ROOT)) in TESTS_OF_COMPILED
        assert "mark.interpreted" not in path.read_text("utf-8")


@pytest.mark.parametrize("is_hosted", [False, True], ids=["one machine", "the workflow"])
def test_the_commands_of_ci_run_each_suite_once(is_hosted: bool) -> None:
    if not (ROOT / ".ci" / "run").exists() or not shutil.which("make"):
        skip_or_fail("this needs make and a checkout")
    script = (ROOT / ".ci" / "run").read_text("utf-8")
    workflow = yaml.safe_load((ROOT / ".github" / "workflows" / "ci.yml").read_text("utf-8"))
    jobs = workflow["jobs"]["linux"]["strategy"]["matrix"]["job"] if is_hosted else ["all"]
    own = {name: value for name, value in os.environ.items() if name != "MAKEFLAGS"}
    planned = ""
    for job in jobs:
        targets, names = re.search(rf'^{job}\) targets=\((.*)\) suites="?(.*?)"? ;;', script, re.MULTILINE).groups()
        command = ["make", "--dry-run", *targets.split(), f"SUITES={names}"]
        planned += subprocess.check_output(command, cwd=ROOT, env=own, text=True)
    runs = re.findall(r"-m tests\.support\.runner\.suites (?:--types )?(.*)", planned)
    assert sorted(suite for names in runs for suite in suites_named(names.split())) == sorted(SUITES)


def test_the_suites_core_and_unit_divide_the_unit_tests(monkeypatch) -> None:
    runs = []
    monkeypatch.setattr(suites, "run_suite", lambda _, *targets, options: runs.append((targets, options)))
    for name in ("core", "unit"):
        suites.run_named(name, suites.PARTS, [])
    (core_folders, _), (unit_folders, unit_options) = runs
    assert all(folder.is_dir() for folder in core_folders)
    assert set(unit_folders) == set(ROOT.glob("tests/*/unit"))
    assert unit_options == [f"--ignore={folder}" for folder in core_folders]


def test_the_parts_divide_each_suite() -> None:
    for suite in SUITES:
        by_part = {part: suites.list_targets(suite, [part]) for part in suites.PARTS}
        assert sorted(path for paths in by_part.values() for path in paths) == sorted(
            suites.list_targets(suite, suites.PARTS)
        )
        assert all(path.is_relative_to(ROOT / "tests" / part) for part in by_part for path in by_part[part])


def test_the_compiled_suite_names_only_tests_that_exist() -> None:
    assert [path for path in TESTS_OF_COMPILED if not (ROOT / path).exists()] == []


@pytest.fixture
def run_project(tmp_path, monkeypatch, capfd):
    """Runs the unit suite of a project with one test file. Returns the exit code and the repeated failures."""

    def run(source, *options):
        (tmp_path / "tests/tools/unit").mkdir(parents=True)
        (tmp_path / "tests/tools/unit/test_it.py").write_text(source)
        (tmp_path / "mypy.ini").write_text("[mypy]\nfiles = tests\n")
        plugins = "-p xdist.plugin -p pytest_timeout"
        variables = {**ONE_PLUGIN, "PYTEST_ADDOPTS": plugins, suites.FAILURES: str(tmp_path / "failures")}
        monkeypatch.setattr(os, "environ", {**os.environ, **variables})
        monkeypatch.setattr(suites, "ROOT", tmp_path)
        monkeypatch.setitem(suites.AT_ONCE, "unit", ["-n", "1"])
        monkeypatch.setattr("sys.argv", ["suites", *options, "unit"])
        code = suites.main()
        failures = (tmp_path / "failures").read_text()
        assert failures in capfd.readouterr().out[-10_000:]
        return code, failures

    return run


def test_the_end_of_the_output_explains_a_crash_also_among_many_failures(run_project) -> None:
    code, failures = run_project("""
import os, pytest

def test_crashes(capfd):
    with capfd.disabled():
        os.write(2, b"free(): invalid pointer\\n")
        os.abort()

@pytest.mark.parametrize("number", range(30))
def test_fails(number):
    raise ValueError("a long reason " * 100)
""")
    assert code == 1
    assert re.search(r"EPOCHFENCE_TEST_ROTATION=\w+ make test-all SUITES='unit'", failures)
    assert re.search(r"FAILED \S+test_crashes: .*crashed", failures)
    assert re.search(r"test_fails\[\d+\]: ValueError: a long reason", failures)
    assert re.search(r"invalid pointer\nFatal Python error: Aborted\nCurrent thread.*\n.* in test_crashes", failures)


def test_a_type_error_fails_a_run_whose_tests_pass(run_project) -> None:
    code, failures = run_project(f"count: int = 'one'\n{PASSES}", "--types")
    assert code == 1
    assert "test_it.py:1: error: Incompatible types" in failures
