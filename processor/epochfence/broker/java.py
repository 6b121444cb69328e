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

from epochfence.broker.process import run_java_tool
from epochfence.errors import UsageError

MIN_JAVA_VERSION = 17  # for Apache Kafka 4
INSTALL_JAVA_HINT = (
    "install it (Debian: apt-get install openjdk-17-jre-headless; macOS: brew install openjdk@17 && "
    "export JAVA_HOME=$(brew --prefix openjdk@17)) or set JAVA_HOME"
)
"""Homebrew does not put its Java on PATH."""
INSTALL_MAVEN_HINT = "install it (Debian: apt-get install maven; macOS: brew install maven)"
MAVEN_TIMEOUT_S = 600  # the first start downloads about 45 MB
_VERSION_TIMEOUT_S = 30
_MARKER_NAME = "resolved"


def read_pom() -> bytes:
    """Return the bundled pom.xml, which pins the jar versions."""
    return (files("epochfence.broker") / "pom.xml").read_bytes()


def find_java() -> str:
    """Return the path of `java`, preferring JAVA_HOME. Raise UsageError if it is missing or too old."""
    java_home = os.environ.get("JAVA_HOME")
    preferred = shutil.which(str(Path(java_home) / "bin" / "java")) if java_home else None
    java = preferred or shutil.which("java")
    requirement = f"the local broker needs Java {MIN_JAVA_VERSION} or newer"
    if java is None:
        raise UsageError(f"{requirement}, but java was not found on PATH or in JAVA_HOME: {INSTALL_JAVA_HINT}")
    version = _query_java_version(java)
    if version < MIN_JAVA_VERSION:
        raise UsageError(f"{requirement}, {java} is Java {version}: {INSTALL_JAVA_HINT}")
    return java


def _query_java_version(java: str) -> int:
    command = [java, "-version"]
    try:
        output = subprocess.run(command, capture_output=True, text=True, timeout=_VERSION_TIMEOUT_S, check=True).stderr
    except subprocess.CalledProcessError as error:
        # macOS has a /usr/bin/java even without Java. That stub fails, and says why.
        reason = error.stderr.strip().partition("\n")[0] or f"exit code {error.returncode}"
        raise UsageError(f"{java} does not run ({reason}): {INSTALL_JAVA_HINT}") from None
    except (OSError, subprocess.SubprocessError) as error:
        raise UsageError(f"{java} does not run ({error}): {INSTALL_JAVA_HINT}") from None
    match = re.search(r'version "(?:1\.)?(\d+)', output)  # Java 8 reports itself as 1.8
    if match is None:
        raise UsageError(f"{java} does not print its version: {INSTALL_JAVA_HINT}")
    return int(match.group(1))


def jars_are_resolved(jar_directory: Path, custom_pom: bytes | None = None) -> bool:
    marker = jar_directory / _MARKER_NAME
    return marker.is_file() and marker.read_text() == _hash_pom(custom_pom)


def find_maven() -> str:
    maven = shutil.which("mvn")
    if maven is None:
        raise UsageError(
            f"the local broker needs Maven to download Kafka, but mvn was not found on PATH: {INSTALL_MAVEN_HINT}"
        )
    return maven


def resolve_jars(jar_directory: Path, custom_pom: bytes | None = None) -> None:
    """Replace the contents of `jar_directory` with the jars of `custom_pom`, or by default of the bundled POM."""
    maven = find_maven()
    shutil.rmtree(jar_directory, ignore_errors=True)
    jar_directory.mkdir(parents=True)
    pom_file = jar_directory / "pom.xml"
    pom_file.write_bytes(custom_pom or read_pom())
    command = [maven, "--batch-mode", "--quiet", "--file", str(pom_file), "dependency:copy-dependencies"]
    command += [f"-DoutputDirectory={jar_directory}", "-DincludeScope=runtime"]
    try:
        result = run_java_tool(command, MAVEN_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        raise UsageError(
            f"Maven did not resolve the broker's jars within {MAVEN_TIMEOUT_S} s: check the network, then start again"
        ) from None
    if result.returncode != 0:
        raise UsageError(
            f"Maven cannot resolve the broker's jars ({_first_error(result.stdout + result.stderr)}): check that "
            "Maven Central or a mirror in ~/.m2/settings.xml is reachable, then try again"
        )
    # This comes last, so that an interrupted download does not look complete.
    (jar_directory / _MARKER_NAME).write_text(_hash_pom(custom_pom))


def _first_error(output: str) -> str:
    lines = [line.removeprefix("[ERROR]").strip() for line in output.splitlines() if "[ERROR]" in line]
    return lines[0] if lines else "no reason given"


def _hash_pom(custom_pom: bytes | None) -> str:
    return hashlib.sha256(custom_pom or read_pom()).hexdigest()
