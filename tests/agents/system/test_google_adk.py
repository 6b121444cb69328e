"""Google's ADK and version 1 of mcp need other versions of some packages, so their tests have their own environment."""

import os
import subprocess

import pytest

from tests.support.frameworks import python_with_google_adk
from tests.support.runner.suites import ONE_PLUGIN, ROOT

pytestmark = pytest.mark.rotating(files="frameworks and servers")


@pytest.mark.timeout(900)  # each case is a suite, whose tests have the usual timeout
@pytest.mark.parametrize("scenes", ["google_adk_scenes", "mcp_1_scenes"])
def test_the_adapter_passes_its_tests(scenes: str) -> None:
    options = ["-q", "--noconftest", "-p", "no:cacheprovider", "-p", "tests.support.runner.rotation"]
    command = [python_with_google_adk(), "-m", "pytest", *options, f"tests/support/frameworks/{scenes}.py"]
    ran = subprocess.run(command, cwd=ROOT, env=os.environ | ONE_PLUGIN, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert "skipped" not in ran.stdout.splitlines()[-1]
