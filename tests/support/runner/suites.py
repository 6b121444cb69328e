"""Runs the suites of tests, and prints the result of each.

    python -m tests.support.runner.suites [--types] [PART]... [quick | rest | SUITE]...

`quick` names the suites of `make test`, and `rest` those of `make test-all`. Without a name, all suites run.
A suite is the folders `tests/PART/SUITE` of the named parts, or of all.
With `--types`, mypy runs beside them, and its failure fails the run.

Some suites often wait, for Kafka or a timeout. The others only compute, so they run at the same time with a lower
priority. Their output appears at the end. Tests with the mark `alone` run last, when the machine is idle.

Large matrices run in part: see rotation.py. The JUnit reports stay in build/reports.

The output ends with the times, the failures, a line for each suite, and `N passed, N failed, N skipped`. The
exit code is 0 only when nothing failed. With `EPOCHFENCE_TEST_NO_SKIPS=1`, as in CI, a suite that ran no test fails
the run. For CI, which sums up several runs, the last line is appended to the file that `EPOCHFENCE_TEST_TOTALS` names,
and the failures to that of `EPOCHFENCE_TEST_FAILURES`.
"""

import os
import subprocess
import sys
import tempfile
import time
import xml.etree.ElementTree as ET
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import pytest

from epochfence.testing.brokers import SHORT_LIVED_JVM_OPTIONS
from tests.support.processes.verbs import PACKAGE_VARIABLE
from tests.support.runner import rotation
from tests.support.runner.failures import crashes, failed_tests, shortened
from tests.support.runner.timing import list_slowest_files
from tests.support.servers.cluster import SHARED_VARIABLE, provide

ROOT = Path(__file__).resolve().parents[3]
GROUPS = {
    "quick": ("replay", "core", "smoke"),
    "rest": ("compiled", "packaging", "property", "unit", "model", "system", "integration"),
}
"""The computing suites with one worker come first. At the end of a run, they would leave the other cores idle."""
SUITES = (*GROUPS["quick"], *GROUPS["rest"])
PARTS = ("processor", "clients", "agents", "mcp_proxy", "tools")
CORE_FOLDERS = (
    *(f"tests/processor/unit/{package}" for package in ("protocol", "wire", "engine", "log", "system", "text")),
    *(f"tests/clients/unit/{package}" for package in ("conventions", "stories")),
    "tests/agents/unit/ledgers",
    *(f"tests/tools/unit/{package}" for package in ("simulation", "cli", "repository")),
)
"""The suite `core` is these unit tests, and `unit` the rest. They need only the extra `dev-core`."""
TOTALS = "EPOCHFENCE_TEST_TOTALS"
FAILURES = "EPOCHFENCE_TEST_FAILURES"
CLUSTER_FACE = "EPOCHFENCE_TEST_CLUSTER"
REQUIRE = "EPOCHFENCE_TEST_NO_SKIPS"
COMPUTING = ("core", "unit", "property", "model", "replay", "compiled", "packaging")
CORES = len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1
UNIT_WORKERS = min(4, CORES)
"""Unit tests seldom wait, and each worker imports all their modules. So more workers than cores only cost time."""
# The tests of a file in the integration suite stay together, because they share a processor.
AT_ONCE = {
    "core": ["-n", str(UNIT_WORKERS), "--dist", "worksteal"],
    "unit": ["-n", str(UNIT_WORKERS), "--dist", "worksteal"],
    "system": ["-n", str(min(8, CORES + 1)), "--dist", "worksteal"],
    "model": ["-n", str(min(8, CORES)), "--dist", "worksteal"],
    "integration": ["-n", str(min(8, 2 * CORES)), "--dist", "loadfile"],
}
ONE_PLUGIN = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": "-p pytest_timeout"}
"""For a pytest that a test starts: the one plugin that pyproject.toml has settings for. All take a second to start."""
QUICK_JAVA_START = "-XX:+UnlockDiagnosticVMOptions -XX:-BytecodeVerificationRemote -XX:MetaspaceSize=200m"
"""The tests start Java about forty times. It need not verify the same classes, or collect garbage while it loads."""
LOW_PRIORITY_TIMEOUT_S = 900
"""A computing suite gets a third of the CPU time that another one gets, so a hang takes longer to tell."""
MYPY_WITHOUT_FRAMEWORKS = [
    "--ignore-missing-imports",
    "--allow-subclassing-any",
    "--allow-untyped-decorators",
    "--no-warn-return-any",
    "--no-warn-unused-ignores",
    "--disable-error-code=valid-type",
]
"""Before `make setup`, what the source imports from the extras has no types."""
_COLLECTED_NOTHING = 5

COMPILED = ROOT / "build" / "compiled"
"""What `make compiled` leaves: the package as a wheel has it, its hot path as machine code."""
# The tests of the modules that hatch_build.py compiles, and of the values that users give to them. Their own suites run
# them on the source, except those with the mark `once`.
TESTS_OF_COMPILED = [
    "tests/clients/unit/clients/test_argument_types.py",
    "tests/clients/unit/stories/test_pickles.py",
    "tests/processor/unit/engine/test_call_counts.py",
    "tests/processor/unit/engine/test_closed_calls_in_memory.py",
    "tests/processor/unit/engine/test_closed_calls_on_disk.py",
    "tests/processor/unit/engine/test_merge.py",
    "tests/processor/unit/engine/test_overdue_transaction.py",
    "tests/processor/unit/engine/test_recovery.py",
    "tests/processor/unit/engine/test_repeated_undos.py",
    "tests/processor/unit/engine/test_table_checksum.py",
    "tests/processor/unit/engine/test_task.py",
    "tests/processor/unit/engine/test_transactions.py",
    "tests/processor/unit/engine/test_watchdog.py",
    "tests/processor/unit/protocol/test_admission.py",
    "tests/processor/unit/protocol/test_fold_rows.py",
    "tests/processor/unit/protocol/test_fold_vectors.py",
    "tests/processor/unit/protocol/test_invariants.py",
    "tests/processor/unit/protocol/test_ledger_rows.py",
    "tests/processor/unit/protocol/test_partition.py",
    "tests/processor/unit/protocol/test_records.py",
    "tests/processor/unit/protocol/test_values.py",
    "tests/processor/unit/protocol/test_vectors.py",
    "tests/tools/unit/audit/test_audit_verify.py",
    "tests/tools/unit/audit/test_proof.py",
    "tests/tools/unit/operations/test_outcome_store.py",
    "tests/processor/property/test_compiled_codec.py",
    "tests/processor/property/test_fold_stateful.py",
    "tests/processor/property/test_task_faults.py",
    "tests/processor/property/test_task_inputs.py",
    "tests/processor/replay",
    "tests/processor/model/test_fold_agrees.py",
    "tests/processor/compiled",
]
UNDER_DEBUG_ALLOCATOR = [
    *(f"tests/processor/unit/protocol/test_{name}.py" for name in ("fold_rows", "fold_vectors", "partition")),
    *(f"tests/processor/unit/engine/test_{name}.py" for name in ("closed_calls_in_memory", "recovery", "task")),
]
"""These run a second time with `PYTHONMALLOC=debug`, which aborts on a write outside an object."""


@dataclass(frozen=True)
class Outcome:
    """What a suite did. `broken`: pytest itself failed, whatever it counted."""

    suite: str
    passed: int = 0
    failed: int = 0
    skipped: int = 0
    broken: bool = False
    output: str = ""
    """The output of pytest, if it was not printed."""
    failures: Sequence[str] = ()
    crashes: Sequence[str] = ()
    times: str = "it did not start"

    def line(self) -> str:
        """One line for a person."""
        if self.broken and not self.failed:
            return f"SUITE {self.suite}: BROKEN, pytest did not come to its end"
        if self.passed + self.failed == 0:
            return f"SUITE {self.suite}: SKIPPED, it ran no test"
        return f"SUITE {self.suite}: {self.passed} passed, {self.failed} failed, {self.skipped} skipped"

    def ran(self) -> bool:
        """Whether any test came to a verdict."""
        return self.passed + self.failed > 0


class Finished(NamedTuple):
    """A command's result. Its CPU time includes the processes that it has waited for."""

    code: int
    output: str
    times: str


def run_command(command: Sequence[str], variables: dict[str, str], *, is_silent: bool) -> Finished:
    """Run a command to its end. The output is also printed as it comes, unless `is_silent`."""
    began_s = time.monotonic()
    environment = {**os.environ, **variables}
    # A pipe would stay open as long as any process lives that a crashed worker has left behind.
    with (
        tempfile.NamedTemporaryFile("ab") as written,
        Path(written.name).open("rb") as output,
        subprocess.Popen(command, cwd=ROOT, env=environment, stdout=written, stderr=written) as process,
    ):
        while process.returncode is None:
            time.sleep(0.1)
            ended_pid, status, usage = os.wait4(process.pid, os.WNOHANG)
            if ended_pid:
                process.returncode = os.waitstatus_to_exitcode(status)
            if not is_silent:
                sys.stdout.buffer.write(output.read())
                sys.stdout.flush()
        output.seek(0)
        times = f"{time.monotonic() - began_s:.0f} s wall, {usage.ru_utime + usage.ru_stime:.0f} s CPU"
        return Finished(process.returncode, output.read().decode(errors="replace"), times)


def type_errors() -> list[str]:
    """Run mypy. Returns its output if it fails."""
    has_frameworks = find_spec("langchain") is not None or os.environ.get(REQUIRE) == "1"
    options = [] if has_frameworks else MYPY_WITHOUT_FRAMEWORKS
    code, output, _ = run_command([sys.executable, "-m", "mypy", *options], {}, is_silent=True)
    if code == 0:
        return []
    return [f"FAILED mypy, with exit code {code}", *output.splitlines()]


def report_path(suite: str) -> Path:
    """The JUnit report of the suite's last run."""
    return ROOT / "build" / "reports" / f"{suite}.xml"


def run_suite(suite: str, *targets: Path, options: Sequence[str] = (), **variables: str) -> Outcome:
    """Run pytest over `targets` and count."""
    if not targets or not all(target.exists() for target in targets):
        return Outcome(suite)
    report = report_path(suite)
    report.unlink(missing_ok=True)
    command = [sys.executable, "-m", "pytest", "-q", f"--junitxml={report}", *map(str, targets)]
    command += [*AT_ONCE.get(suite, []), *options]
    is_beside = suite in COMPUTING
    if is_beside:
        command = ["nice", "-n", "5", *command, f"--timeout={LOW_PRIORITY_TIMEOUT_S}"]
    code, output, times = run_command(command, variables, is_silent=is_beside)
    unprinted = output if is_beside else ""
    if not report.exists():
        return Outcome(suite, broken=code != _COLLECTED_NOTHING, output=unprinted, crashes=crashes(output), times=times)
    results = ET.parse(report).getroot()
    counts = list(results.iter("testsuite"))
    failed = sum(int(count.get("failures", 0)) + int(count.get("errors", 0)) for count in counts)
    skipped = sum(int(count.get("skipped", 0)) for count in counts)
    total = sum(int(count.get("tests", 0)) for count in counts)
    # An error in a fixture's teardown counts beside the test's own verdict, so the rest can be less than nothing.
    passed = max(0, total - failed - skipped)
    broken = code not in (0, _COLLECTED_NOTHING)
    return Outcome(suite, passed, failed, skipped, broken, unprinted, failed_tests(results), crashes(output), times)


@contextmanager
def what_users_run() -> Iterator[dict[str, str]]:
    """The integration suite's variables: the compiled package for every process that it starts, and one cluster.

    All tests share the cluster, because a new JVM is slow. If the cluster cannot start, each test reports the reason.
    """
    package = {PACKAGE_VARIABLE: str(COMPILED)} if is_compiled() else {}
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        try:
            cluster = stack.enter_context(provide(Path(directory)))
        except (pytest.skip.Exception, pytest.fail.Exception):
            yield package
            return
        yield {SHARED_VARIABLE: cluster.bootstrap_servers, **package}


def is_compiled() -> bool:
    """Whether there is machine code. Where there is no C compiler there is none, and the suite is skipped in sight."""
    return any(COMPILED.glob("epochfence/*.so"))


def list_targets(suite: str, parts: Sequence[str]) -> list[Path]:
    """The folders and files of a suite that belong to these parts."""
    if suite in ("core", "compiled"):
        return select_by_part(CORE_FOLDERS if suite == "core" else TESTS_OF_COMPILED, parts)
    return [folder for part in parts if (folder := ROOT / "tests" / part / suite).is_dir()]


def select_by_part(paths: Sequence[str], parts: Sequence[str]) -> list[Path]:
    return [ROOT / path for path in paths if Path(path).parts[1] in parts]


def run_compiled(parts: Sequence[str]) -> Outcome:
    """Run the tests of the hot path on its machine code: a few under the debug allocator, and if they pass, all."""
    if not is_compiled():
        return Outcome("compiled")

    def run(targets: Sequence[Path], **variables: str) -> Outcome:
        here = ["-o", f"pythonpath={COMPILED} .", "-m", "not interpreted"]
        return run_suite("compiled", *targets, options=here, **{PACKAGE_VARIABLE: str(COMPILED)}, **variables)

    if first := select_by_part(UNDER_DEBUG_ALLOCATOR, parts):
        checked = run(first, PYTHONMALLOC="debug")
        if checked.failed or checked.broken or not checked.ran():
            return replace(checked, broken=True, output=f"With PYTHONMALLOC=debug:\n{checked.output}")
    return run(list_targets("compiled", parts))


def run_named(suite: str, parts: Sequence[str], options: Sequence[str]) -> Outcome:
    """Run one suite with all that it needs. `options` are for the suites that test the source."""
    if suite == "compiled":
        return run_compiled(parts)
    if suite == "unit":
        options = [*options, *(f"--ignore={folder}" for folder in list_targets("core", parts))]
    with what_users_run() if suite == "integration" else nullcontext({}) as variables:
        return run_suite(suite, *list_targets(suite, parts), options=options, **variables)


def run_suites(suites: list[str], parts: Sequence[str]) -> list[Outcome]:
    """Run them all, also after one that failed: a person wants the whole list."""
    outcomes, began_s = [], time.monotonic()
    options = ["-m", "not alone and not once" if "compiled" in suites and is_compiled() else "not alone"]
    with ThreadPoolExecutor(1) as thread:
        beside = {suite: thread.submit(run_named, suite, parts, options) for suite in suites if suite in COMPUTING}
        try:
            # The suites with a broker wait most, so they run while the computing suites have work left.
            for suite in sorted(suites, key=lambda suite: (suite in beside, suite not in ("integration", "smoke"))):
                print(f"\n--- suite {suite}", flush=True)
                outcomes.append(beside[suite].result() if suite in beside else run_named(suite, parts, options))
                print(outcomes[-1].output, end="")
                print(f"{suite} took {outcomes[-1].times}; {time.monotonic() - began_s:.0f} s so far", flush=True)
        finally:
            thread.shutdown(cancel_futures=True)  # after Ctrl-C no further suite starts
    if "integration" in suites and "tools" in parts and not os.environ.get(CLUSTER_FACE):
        # The suite has just run on the local broker. Where a container engine answers, show that face too.
        print("\n--- suite container", flush=True)
        faces = ROOT / "tests" / "tools" / "integration" / "test_cluster_faces.py"
        outcomes.append(run_suite("container", faces, **{CLUSTER_FACE: "container"}))
    if files := list_files_with_mark("alone", suites, parts):
        print("\n--- suite alone", flush=True)
        with what_users_run() if "integration" in suites else nullcontext({}) as variables:
            outcomes.append(run_suite("alone", *files, options=["-m", "alone"], **variables))
    return outcomes


def list_files_with_mark(mark: str, suites: Sequence[str], parts: Sequence[str]) -> list[Path]:
    """Search the text, because collecting the suites again would take longer than these tests."""
    files = (file for part in parts for suite in suites for file in (ROOT / "tests" / part / suite).rglob("test_*.py"))
    return sorted(file for file in files if f"@pytest.mark.{mark}\n" in file.read_text("utf-8"))


def suites_named(names: Sequence[str]) -> list[str]:
    """The suites that these names of suites and groups stand for, each once. No name stands for all."""
    return list(dict.fromkeys(suite for name in names or SUITES for suite in GROUPS.get(name, (name,))))


def main() -> int:
    """Run the suites that are named, or all."""
    parts = [part for part in PARTS if part in sys.argv[1:]]
    wanted = suites_named([name for name in sys.argv[1:] if name not in ("--types", *PARTS)])
    unknown = [suite for suite in wanted if suite not in SUITES]
    if unknown:
        print(f"no such part or suite: {', '.join(unknown)}; there are {', '.join(PARTS + SUITES)}", file=sys.stderr)
        return 2
    if parts:
        wanted = [suite for suite in wanted if list_targets(suite, parts)]
    os.environ["JDK_JAVA_OPTIONS"] = f"{SHORT_LIVED_JVM_OPTIONS} {QUICK_JAVA_START}"
    share = os.environ.get(rotation.VARIABLE) or rotation.derive_from_commit(ROOT)
    os.environ[rotation.VARIABLE] = share
    # A run that a test starts must not add to these files.
    totals_file = os.environ.pop(TOTALS, None)
    failures_file = os.environ.pop(FAILURES, None)
    with ThreadPoolExecutor(1) as thread:
        mypy = thread.submit(type_errors) if "--types" in sys.argv else None
        outcomes = run_suites(wanted, parts or PARTS)
    mypy_errors = mypy.result() if mypy else []
    print_times(outcomes)
    print(f"CASES: {rotation.VARIABLE}={share}")
    failures = [line for outcome in outcomes for line in outcome.failures]
    if failed_suites := " ".join(outcome.suite for outcome in outcomes if outcome.failed and outcome.suite in SUITES):
        failures.insert(0, f"To run the same cases: {rotation.VARIABLE}={share} make test-all SUITES='{failed_suites}'")
    publish(shortened([*failures, *mypy_errors]), failures_file)
    publish(shortened([line for outcome in outcomes for line in outcome.crashes]), failures_file)
    if mypy:
        print("TYPES: FAILED, see `make check`" if mypy_errors else "TYPES: passed")
    for outcome in outcomes:
        print(outcome.line())
    good = verdict(outcomes, require_all=os.environ.get(REQUIRE) == "1")
    passed, failed, skipped = (sum(getattr(o, name) for o in outcomes) for name in ("passed", "failed", "skipped"))
    publish([f"{passed} passed, {failed} failed, {skipped} skipped"], totals_file)
    return 0 if good and not mypy_errors else 1


def print_times(outcomes: Sequence[Outcome]) -> None:
    """Print the slowest files, and the time of each suite."""
    print()
    print(*list_slowest_files(report_path(outcome.suite) for outcome in outcomes if outcome.ran()), sep="\n")
    for outcome in outcomes:
        print(f"TIME {outcome.suite}: {outcome.times}")


def publish(lines: Sequence[str], path: str | None) -> None:
    """Print the lines, and append them to the file if there is one."""
    text = "".join(f"{line}\n" for line in lines)
    print(text, end="", flush=True)
    if path:
        with Path(path).open("a", encoding="utf-8") as file:
            file.write(text)


def verdict(outcomes: list[Outcome], require_all: bool) -> bool:
    """Whether the run is good: something passed, nothing failed, and where all suites are required, all ran."""
    if require_all and not all(outcome.ran() for outcome in outcomes):
        print(f"{REQUIRE}=1, and not every suite ran")
        return False
    passed = any(outcome.passed for outcome in outcomes)
    return passed and not any(outcome.failed or outcome.broken for outcome in outcomes)


if __name__ == "__main__":
    sys.exit(main())
