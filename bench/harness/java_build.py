"""Builds a Java program under build/: its jars by Maven, its classes by javac, each again when a source has changed."""

import fcntl
import hashlib
import os
import shutil
import subprocess
from pathlib import Path

from epochfence.broker.java import MAVEN_TIMEOUT_S, find_maven
from epochfence.errors import UsageError


class CompileError(Exception):
    """The Java sources have a mistake. Unlike a missing tool, this is no reason to skip a test."""


def class_path(folder: Path, built: Path) -> str:
    """Build `pom.xml` and `src/*.java` of the folder into `built`.

    Raises UsageError if there is no compiler, no Maven or no registry with the jars, and CompileError.
    """
    jars, classes = built / "jars", built / "classes"
    pom, sources = folder / "pom.xml", sorted((folder / "src").glob("*.java"))
    built.mkdir(parents=True, exist_ok=True)
    with (built / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # two tests may run at once
        if not _is_made_from(jars, [pom]):
            copy = ["dependency:copy-dependencies", f"-DoutputDirectory={jars}", "-DincludeScope=runtime"]
            if said := _make(jars, [pom], [find_maven(), "--batch-mode", "--quiet", "--file", str(pom), *copy]):
                raise UsageError(f"Maven cannot resolve the jars: {said}")
        if not _is_made_from(classes, [pom, *sources]):
            options = ["--release", "17", "-encoding", "UTF-8", "-Xlint:all", "-Werror", "-proc:none"]
            command = [find_javac(), *options, "-cp", f"{jars}/*", "-d", str(classes), *map(str, sources)]
            if said := _make(classes, [pom, *sources], command):
                raise CompileError(f"the sources in {folder} do not compile: {said}")
    return os.pathsep.join((str(classes), f"{jars}/*"))


def find_javac() -> str:
    home = os.environ.get("JAVA_HOME")
    found = (shutil.which(str(Path(home) / "bin" / "javac")) if home else None) or shutil.which("javac")
    if found is None:
        raise UsageError(
            "there is no javac: install a JDK 17 or newer (Debian: apt-get install openjdk-17-jdk-headless)"
        )
    return found


def _make(folder: Path, sources: list[Path], command: list[str]) -> str | None:
    """Fill the folder anew. Returns the output of the command if it fails."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    done = subprocess.run(
        command, capture_output=True, text=True, stdin=subprocess.DEVNULL, timeout=MAVEN_TIMEOUT_S, check=False
    )
    if done.returncode != 0:
        return (done.stdout + done.stderr).strip()[:2000] or f"exit code {done.returncode}"
    # Last, so that an interrupted build does not count as whole.
    (folder / "made-from").write_text(_fingerprint(sources))
    return None


def _is_made_from(folder: Path, sources: list[Path]) -> bool:
    marker = folder / "made-from"
    return marker.is_file() and marker.read_text() == _fingerprint(sources)


def _fingerprint(sources: list[Path]) -> str:
    return hashlib.sha256(b"\0".join(source.read_bytes() for source in sources)).hexdigest()
