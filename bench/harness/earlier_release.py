"""An earlier commit of this repository as a peer: its source, and its compiled package under build/."""

import io
import os
import shutil
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path

from bench.harness.processes import ROOT

RELEASE = "0.10.0"
COMMIT = "eabc426b"


def unpack(commit: str, folder: Path, *paths: str) -> Path:
    """Write these paths of the commit into the folder, or all of its files."""
    command = ["git", "archive", "--format=zip", "--end-of-options", commit, *paths]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if done.returncode:
        raise SystemExit(f"git cannot unpack {commit}: {done.stderr.decode().strip()}")
    zipfile.ZipFile(io.BytesIO(done.stdout)).extractall(folder)
    return folder


def compiled_package() -> Path:
    """The folder for PYTHONPATH that has the release with its machine code. The first call takes some minutes."""
    package = ROOT / "build" / f"release-{COMMIT}"
    marker = package / ".made"
    if not marker.exists():
        shutil.rmtree(package, ignore_errors=True)
        with tempfile.TemporaryDirectory(prefix="epochfence-bench-") as name:
            source = unpack(COMMIT, Path(name))
            options = ["--quiet", "--no-deps", "--no-build-isolation", "--target", str(package)]
            environment = {**os.environ, "EPOCHFENCE_COMPILE": "1", "PYTHONPATH": ""}
            subprocess.run([sys.executable, "-m", "pip", "install", *options, source], env=environment, check=True)
        marker.touch()
    return package
