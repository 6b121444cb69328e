"""Runs the rings of tests, and prints the result of each.

    python -m tests.support.runner.rings [quick | rest | RING]...

`quick` names the rings of `make test`, and `rest` those of `make test-all`. Without a name, all rings run.

Some rings often wait, for Kafka or a timeout. The others only compute, so they run at the same time with a lower
priority. Their output appears at the end.

A ring that ran no test is named on a line of its own. With `EPOCHFENCE_REQUIRE_ALL_RINGS=1`, as in CI, that fails the
run. The last line is `N passed, N failed, N skipped`; the exit code is 0 only when nothing failed. The line is
also added to the file that `EPOCHFENCE_TEST_TOTALS` names, so that CI can sum several runs.
"""

import os
import subprocess
import sys
import tempfile
import xml.etree.ElementTree as ET
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path

import pytest

from epochfence.testing.brokers import SHORT_LIVED_JAVA
from tests.support.processes.verbs import PACKAGE_VARIABLE
from tests.support.servers.cluster import SHARED_VARIABLE, provide

ROOT = Path(__file__).resolve().parents[3]
GROUPS = {
    "quick": ("unit", "replay", "smoke"),
    "rest": ("system", "property", "model", "compiled", "packaging", "integration"),
}
RINGS = (*GROUPS["quick"], *GROUPS["rest"])
TOTALS = "EPOCHFENCE_TEST_TOTALS"
CLUSTER_FACE = "EPOCHFENCE_TEST_CLUSTER"
REQUIRE = "EPOCHFENCE_REQUIRE_ALL_RINGS"
COMPUTING = ("property", "model", "replay", "compiled", "packaging")
# The tests of a file in the integration ring stay together, because they share a processor.
AT_ONCE = {
    "unit": ["-n", "3", "--dist", "worksteal"],
    "system": ["-n", "3", "--dist", "worksteal"],
    "model": ["-n", "2", "--dist", "worksteal"],
    "integration": ["-n", "5", "--dist", "loadfile"],
}
ONE_PLUGIN = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": "-p pytest_timeout"}
"""For a pytest that a test starts: the one plugin that pyproject.toml has settings for. All take a second to start."""
QUICK_JAVA_START = "-XX:+UnlockDiagnosticVMOptions -XX:-BytecodeVerificationRemote -XX:MetaspaceSize=200m"
"""The tests start Java about forty times. It need not verify the same classes, or collect garbage while it loads."""
_COLLECTED_NOTHING = 5

COMPILED = ROOT / "build" / "compiled"
"""What `make compiled` leaves: the package as a wheel has it, its hot path as machine code."""
# The tests of the modules that hatch_build.py compiles, and of the values that users give to them. Their own rings run
# them on the source, except those with the mark `once`.
TESTS_OF_COMPILED = [
    *(
        f"tests/unit/{name}.py"
        for name in (
            "clients/test_argument_types",
            "protocol/test_admission",
            "audit/test_audit_verify",
            "protocol/test_fold_rows",
            "protocol/test_fold_vectors",
            "protocol/test_invariants",
            "protocol/test_ledger_rows",
            "engine/test_closed_calls_in_memory",
            "engine/test_merge",
            "engine/test_overdue_transaction",
            "protocol/test_partition",
            "audit/test_proof",
            "protocol/test_records",
            "engine/test_recovery",
            "engine/test_call_counts",
            "engine/test_closed_calls_on_disk",
            "engine/test_task",
            "engine/test_transactions",
            "protocol/test_values",
            "protocol/test_vectors",
            "engine/test_watchdog",
        )
    ),
    "tests/property/test_compiled_codec.py",
    "tests/property/test_fold_stateful.py",
    "tests/property/test_fused_path.py",
    "tests/property/test_task_faults.py",
    "tests/replay",
    "tests/model/test_fold_agrees.py",
]


@dataclass(frozen=True)
class Outcome:
    """What a ring did. `broken`: pytest itself failed, whatever it counted."""

    ring: str
    passed: int = 0
    failed: int = 0
    skipped: int = 0
    broken: bool = False
    output: str = ""
    """The output of pytest, if it was not printed."""

    def line(self) -> str:
        """One line for a person."""
        if self.broken and not self.failed:
            return f"RING {self.ring}: BROKEN, pytest did not come to its end"
        if self.passed + self.failed == 0:
            return f"RING {self.ring}: SKIPPED, it ran no test"
        return f"RING {self.ring}: {self.passed} passed, {self.failed} failed, {self.skipped} skipped"

    def ran(self) -> bool:
        """Whether any test came to a verdict."""
        return self.passed + self.failed > 0


def run_ring(ring: str, *targets: Path, options: Sequence[str] = (), **variables: str) -> Outcome:
    """Run pytest over `targets` and count."""
    if not all(target.exists() for target in targets):
        return Outcome(ring)
    with tempfile.TemporaryDirectory() as scratch:
        report = Path(scratch) / "report.xml"
        command = [sys.executable, "-m", "pytest", "-q", "--durations=3", f"--junitxml={report}", *map(str, targets)]
        command += [*AT_ONCE.get(ring, []), *options]
        is_beside = ring in COMPUTING
        ran = subprocess.run(
            ["nice", "-n", "5", *command] if is_beside else command,
            cwd=ROOT,
            env={**os.environ, **variables},
            stdout=subprocess.PIPE if is_beside else None,
            stderr=subprocess.STDOUT,
            errors="replace",
            check=False,
        )
        code, output = ran.returncode, ran.stdout or ""
        if not report.exists():
            return Outcome(ring, broken=code != _COLLECTED_NOTHING, output=output)
        suites = list(ET.parse(report).getroot().iter("testsuite"))
    failed = sum(int(suite.get("failures", 0)) + int(suite.get("errors", 0)) for suite in suites)
    skipped = sum(int(suite.get("skipped", 0)) for suite in suites)
    total = sum(int(suite.get("tests", 0)) for suite in suites)
    # An error in a fixture's teardown counts beside the test's own verdict, so the rest can be less than nothing.
    passed = max(0, total - failed - skipped)
    return Outcome(ring, passed, failed, skipped, broken=code not in (0, _COLLECTED_NOTHING), output=output)


@contextmanager
def what_users_run() -> Iterator[dict[str, str]]:
    """The integration ring's variables: the compiled package for every process that it starts, and one cluster.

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
    """Whether there is machine code. Where there is no C compiler there is none, and the ring is skipped in sight."""
    return any(COMPILED.glob("epochfence/*.so"))


def run_compiled() -> Outcome:
    """Run the tests of the hot path on its machine code."""
    if not is_compiled():
        return Outcome("compiled")
    targets = [ROOT / path for path in TESTS_OF_COMPILED]
    here = ["-o", f"pythonpath={COMPILED} .", "-m", "not interpreted"]
    return run_ring("compiled", *targets, options=here, **{PACKAGE_VARIABLE: str(COMPILED)})


def run_named(ring: str, options: Sequence[str]) -> Outcome:
    """Run one ring with all that it needs. `options` are for the rings that test the source."""
    if ring == "compiled":
        return run_compiled()
    with what_users_run() if ring == "integration" else nullcontext({}) as variables:
        return run_ring(ring, ROOT / "tests" / ring, options=options, **variables)


def run_rings(rings: list[str]) -> list[Outcome]:
    """Run them all, also after one that failed: a person wants the whole list."""
    outcomes = []
    options = ["-m", "not once"] if "compiled" in rings and is_compiled() else []
    with ThreadPoolExecutor(1) as thread:
        beside = {ring: thread.submit(run_named, ring, options) for ring in rings if ring in COMPUTING}
        try:
            # The rings with a broker wait most, so they run while the computing rings have work left.
            for ring in sorted(rings, key=lambda ring: (ring in beside, ring not in ("integration", "smoke"))):
                print(f"\n--- ring {ring}", flush=True)
                outcomes.append(beside[ring].result() if ring in beside else run_named(ring, options))
                print(outcomes[-1].output, end="", flush=True)
        finally:
            thread.shutdown(cancel_futures=True)  # after Ctrl-C no further ring starts
    if "integration" in rings and not os.environ.get(CLUSTER_FACE):
        # The ring has just run on the local broker. Where a container engine answers, show that face too.
        print("\n--- ring container", flush=True)
        faces = ROOT / "tests" / "integration" / "test_cluster_faces.py"
        outcomes.append(run_ring("container", faces, **{CLUSTER_FACE: "container"}))
    return outcomes


def rings_named(names: Sequence[str]) -> list[str]:
    """The rings that these names of rings and groups stand for, each once. No name stands for all."""
    return list(dict.fromkeys(ring for name in names or RINGS for ring in GROUPS.get(name, (name,))))


def main() -> int:
    """Run the rings that are named, or all."""
    wanted = rings_named(sys.argv[1:])
    unknown = [ring for ring in wanted if ring not in RINGS]
    if unknown:
        print(f"no such ring: {', '.join(unknown)}; there are {', '.join(RINGS)}", file=sys.stderr)
        return 2
    os.environ["JDK_JAVA_OPTIONS"] = f"{SHORT_LIVED_JAVA} {QUICK_JAVA_START}"
    totals = os.environ.pop(TOTALS, None)  # a run that a test starts must not add to it
    outcomes = run_rings(wanted)
    print()
    for outcome in outcomes:
        print(outcome.line())
    good = verdict(outcomes, require_all=os.environ.get(REQUIRE) == "1")
    passed, failed, skipped = (sum(getattr(o, name) for o in outcomes) for name in ("passed", "failed", "skipped"))
    line = f"{passed} passed, {failed} failed, {skipped} skipped"
    print(line, flush=True)
    if totals:
        with Path(totals).open("a", encoding="utf-8") as file:
            print(line, file=file)
    return 0 if good else 1


def verdict(outcomes: list[Outcome], require_all: bool) -> bool:
    """Whether the run is good: something passed, nothing failed, and where all rings are required, all ran."""
    if require_all and not all(outcome.ran() for outcome in outcomes):
        print(f"{REQUIRE}=1, and not every ring ran")
        return False
    passed = any(outcome.passed for outcome in outcomes)
    return passed and not any(outcome.failed or outcome.broken for outcome in outcomes)


if __name__ == "__main__":
    sys.exit(main())
