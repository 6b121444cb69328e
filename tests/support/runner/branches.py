"""The quick unit tests run every statement and branch of `protocol/`.

    python -m tests.support.runner.branches [TEST...]

What is not is named, and the exit code is 2; it is 1 where a test failed. With tests named, only those are run.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.runner.mutation import TESTS
from tests.support.runner.suites import ONE_PLUGIN

ROOT = Path(__file__).resolve().parents[3]
_ALL = (
    *TESTS,
    "tests/processor/unit/protocol/test_overdue.py",
    "tests/processor/unit/protocol/test_restore.py",
    "tests/processor/unit/protocol/test_seal.py",
    "tests/processor/unit/protocol/test_snapshot.py",
    "tests/processor/unit/protocol/test_table_checksum_rule.py",
    "tests/processor/unit/protocol/test_values.py",
    "tests/processor/unit/engine/test_watchdog.py",
)


def main(tests: list[str]) -> int:
    """Run the tests, then say what they did not reach."""
    with tempfile.TemporaryDirectory() as scratch:
        environment = os.environ | ONE_PLUGIN | {"COVERAGE_FILE": str(Path(scratch) / "coverage")}
        run = ("run", "--branch", "-m", "pytest", "-q", "-p", "no:cacheprovider", *(tests or _ALL))
        report = ("report", "--include=*/epochfence/protocol/*", "--skip-covered", "--fail-under=100")
        for arguments in (run, ("combine", "-q"), report):
            command = [sys.executable, "-m", "coverage", *arguments]
            code = subprocess.run(command, cwd=ROOT, env=environment, check=False).returncode
            if code:
                return code
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
