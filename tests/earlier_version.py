"""Version 0.1.0, out of the repository's own history, to run beside this one."""

import io
import subprocess
import zipfile
from pathlib import Path

import pytest

from tests.processor_process import RunningProcessor
from tests.verbs import ROOT, environment


def _git(*command: str) -> bytes:
    return subprocess.run(["git", *command], cwd=ROOT, capture_output=True, check=True).stdout


def unpack(directory: Path) -> Path:
    """Put its source into a directory: what stood here before its schemas were set aside. Returns the package's folder.

    Skips the test where there is no history.
    """
    try:
        set_aside = _git("log", "--diff-filter=A", "--format=%H", "--", "schemas/earlier/1/decision.avsc").split()[-1]
        packed = _git("archive", "--format=zip", f"{set_aside.decode()}^", "processor", "schemas", "topics")
    except (subprocess.CalledProcessError, IndexError, OSError):
        pytest.skip("the history is not here")
    zipfile.ZipFile(io.BytesIO(packed)).extractall(directory)
    return directory / "processor"


def environment_of(package: Path) -> dict[str, str]:
    """The environment in which `python -m epochfence` is the version that was unpacked there."""
    return {**environment(), "PYTHONPATH": str(package)}


class EarlierProcessor(RunningProcessor):
    """`epochfence run` of the version at `package`, or of this one where it is None."""

    package: Path | None = None

    def environment(self) -> dict[str, str]:
        """The variables that it is started with."""
        return super().environment() if self.package is None else environment_of(self.package)
