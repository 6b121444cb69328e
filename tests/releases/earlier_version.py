"""Released versions, out of the repository's own history, to run beside this one."""

import io
import subprocess
import zipfile
from pathlib import Path

from epochfence.testing.brokers import skip_or_fail
from tests.support.processes.processor_process import RunningProcessor
from tests.support.processes.verbs import ROOT, environment

VERSION_0_2_0 = "587c0d2"
VERSION_0_3_0 = "b1735d7"
VERSION_0_4_0 = "fecc13e"
VERSION_0_5_0 = "5ed45c3"
VERSION_0_6_0 = "d7918b0"
VERSION_0_7_0 = "dfbac66"
VERSION_0_7_1 = "8356b53"
VERSION_0_8_0 = "0fbccd2"
VERSION_0_9_0 = "2566b48"
VERSION_0_10_0 = "eabc426"

COMMIT_BY_FORMAT = {
    1: "df7abd2",
    2: VERSION_0_2_0,
    3: VERSION_0_3_0,
    4: VERSION_0_4_0,
    5: VERSION_0_5_0,
    6: VERSION_0_6_0,
    7: VERSION_0_7_1,
    8: VERSION_0_8_0,
    9: VERSION_0_9_0,
    10: VERSION_0_10_0,
}
"""The release that writes each format version (docs/reference/format-versions.md)."""


def _git(*command: str) -> bytes:
    return subprocess.run(["git", *command], cwd=ROOT, capture_output=True, check=True).stdout


def unpack(directory: Path) -> Path:
    """Unpack version 0.1.0: the source that stood here before its schemas were set aside. See `unpack_commit`."""
    try:
        set_aside = _git("log", "--diff-filter=A", "--format=%H", "--", "schemas/earlier/1/decision.avsc").split()[-1]
    except (subprocess.CalledProcessError, IndexError, OSError):
        skip_or_fail("the git history is missing: `git fetch --unshallow` gets it")
    return unpack_commit(f"{set_aside.decode()}^", directory)


def unpack_commit(commit: str, directory: Path) -> Path:
    """Put the source of a commit into a directory. Returns the package's folder.

    Without the history the test is skipped, or fails in CI.
    """
    try:
        packed = _git("archive", "--format=zip", commit, "processor", "schemas", "topics")
    except (subprocess.CalledProcessError, OSError):
        skip_or_fail("the git history is missing: `git fetch --unshallow` gets it")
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
