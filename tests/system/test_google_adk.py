"""The adapter for Google's ADK. Its tests need other versions of some packages, so they have their own environment."""

import os
import subprocess

from tests.support.frameworks import python_with_google_adk
from tests.support.runner.rings import ONE_PLUGIN, ROOT


def test_the_adapter_passes_its_tests() -> None:
    options = ["-q", "--noconftest", "-p", "no:cacheprovider"]
    command = [python_with_google_adk(), "-m", "pytest", *options, "tests/support/frameworks/google_adk_scenes.py"]
    ran = subprocess.run(command, cwd=ROOT, env=os.environ | ONE_PLUGIN, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert "skipped" not in ran.stdout.splitlines()[-1]
