"""Runs the client in Java."""

import os
import subprocess
from pathlib import Path

from bench.harness.java_build import class_path
from epochfence.broker.java import find_java
from epochfence.errors import UsageError
from tests.support.servers.cluster import skip_or_fail

ROOT = Path(__file__).resolve().parents[3]
FOLDER = ROOT / "tests" / "support" / "java"
SCHEMAS, VECTORS = ROOT / "schemas", ROOT / "tests" / "vectors"
BUILT = ROOT / "build" / "java"
RUN_TIMEOUT_S = 240


def run(main: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run a main class. What this machine lacks skips the test, or fails it where no suite may be skipped."""
    try:
        java = find_java()
        classpath = class_path(FOLDER, BUILT)
    except UsageError as error:
        skip_or_fail(str(error))
    # One core: the tests of two suites share this machine.
    command = [java, "-Xshare:auto", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Dstdout.encoding=UTF-8"]
    command += ["-Dfile.encoding=UTF-8", "-cp", classpath, main, *arguments]
    quiet = {name: value for name, value in os.environ.items() if name != "JDK_JAVA_OPTIONS"}  # Java would print it
    return subprocess.run(command, env=quiet, capture_output=True, text=True, timeout=RUN_TIMEOUT_S, check=False)
