"""A user's program passes `mypy --strict` and pyright's strict mode, and gets no `Any` from the public API."""

import os
import shutil
import subprocess
import sys

from epochfence.testing.brokers import skip_or_fail
from tests.support.processes.verbs import ROOT

PROGRAM = "tests/support/programs/typed_user.py"


def check(*command, **variables):
    ran = subprocess.run(
        [sys.executable, "-m", *command, PROGRAM],
        cwd=ROOT,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr


def test_the_program_passes_mypy():
    check("mypy", "--strict")


def test_the_program_passes_pyright():
    if shutil.which("node") is None:
        skip_or_fail("pyright needs Node.js")
    # With this variable the package uses the checker that it contains, and asks no index for a newer one.
    check("pyright", "--pythonpath", sys.executable, PYRIGHT_PYTHON_IGNORE_WARNINGS="1")
