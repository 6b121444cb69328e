"""Locates Java and Maven, and downloads the Kafka jars for the local broker.

A finished download is marked by a file that holds the POM's hash, so Maven runs again only if the POM changes.
"""

import hashlib
import os
import re
import shutil
import subprocess
from importlib.resources import files
from pathlib import Path

from epochfence.broker.process import run
from epochfence.errors import UsageError

OLDEST_JAVA = 17
"""Apache Kafka 4's broker needs Java 17."""
GET_JAVA = (
    "install it (Debian: apt-get install openjdk-17-jre-headless; macOS: brew install openjdk@17) or set JAVA_HOME"
)
GET_MAVEN = "install it (Debian: apt-get install maven; macOS: brew install maven)"
MAVEN_TIMEOUT_S = 600
"""The first start downloads about 45 MB."""
_VERSION_TIMEOUT_S = 30


def pom() -> bytes:
    """Return the bundled pom.xml, which pins the jar versions."""
    return (files("epochfence.broker") / "pom.xml").read_bytes()


def find_java() -> str:
    """Return the path of `java`, preferring JAVA_HOME. Raise UsageError if it is missing or too old."""
    home = os.environ.get("JAVA_HOME")
    java = None
    if home:
        java = shutil.which(str(Path(home) / "bin" / "java"))
    java = java or shutil.which("java")
    if java is None:
        raise UsageError(f"the local broker needs Java {OLDEST_JAVA} or newer and there is none: {GET_JAVA}")
    version = _java_version(java)
    if version < OLDEST_JAVA:
        raise UsageError(f"the local broker needs Java {OLDEST_JAVA} or newer, {java} is Java {version}: {GET_JAVA}")
    return java


def _java_version(java: str) -> int:
    try:
        said = subprocess.run(
            [java, "-version"], capture_output=True, text=True, timeout=_VERSION_TIMEOUT_S, check=True
        ).stderr
    except (OSError, subprocess.SubprocessError) as error:
        raise UsageError(f"{java} does not run ({error}): {GET_JAVA}") from None
    match = re.search(r'version "(?:1\.)?(\d+)', said)
    if match is None:
        raise UsageError(f"{java} does not print its version: {GET_JAVA}")
    return int(match.group(1))


def jars_are_resolved(jars: Path, of_pom: bytes | None = None) -> bool:
    """Return whether all jars of the POM have already been downloaded."""
    marker = _marker(jars)
    return marker.is_file() and marker.read_text() == _fingerprint(of_pom)


def find_maven() -> str:
    """Return the path of `mvn`, or raise UsageError."""
    maven = shutil.which("mvn")
    if maven is None:
        raise UsageError(f"Maven (mvn) resolves the local broker's jars, and there is none: {GET_MAVEN}")
    return maven


def resolve_jars(jars: Path, of_pom: bytes | None = None) -> None:
    """Replace the contents of `jar_directory` with the jars of `custom_pom`, or by default of the bundled POM."""
    maven = find_maven()
    shutil.rmtree(jars, ignore_errors=True)
    jars.mkdir(parents=True)
    project = jars / "pom.xml"
    project.write_bytes(of_pom or pom())
    command = [maven, "--batch-mode", "--quiet", "--file", str(project), "dependency:copy-dependencies"]
    command += [f"-DoutputDirectory={jars}", "-DincludeScope=runtime"]
    try:
        done = run(command, MAVEN_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        raise UsageError(
            f"Maven did not resolve the broker's jars within {MAVEN_TIMEOUT_S} s: check the network, then start again"
        ) from None
    if done.returncode != 0:
        raise UsageError(
            f"Maven cannot resolve the broker's jars ({_first_error(done.stdout + done.stderr)}): "
            "check that Maven Central or a mirror in ~/.m2/settings.xml answers, then start again"
        )
    # This comes last, so that an interrupted download does not look complete.
    _marker(jars).write_text(_fingerprint(of_pom))


def _first_error(output: str) -> str:
    lines = [line.removeprefix("[ERROR]").strip() for line in output.splitlines() if "[ERROR]" in line]
    if lines:
        return lines[0]
    return "no reason given"


def _marker(jars: Path) -> Path:
    return jars / "resolved"


def _fingerprint(of_pom: bytes | None = None) -> str:
    return hashlib.sha256(of_pom or pom()).hexdigest()
