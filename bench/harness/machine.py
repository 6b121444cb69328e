"""The machine on which a figure was measured, and how busy it was with other work."""

import hashlib
import os
import platform
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path
from xml.etree import ElementTree

import confluent_kafka

from bench.harness.processes import ROOT, cpu_s_of, family
from bench.harness.report import cell
from epochfence import __version__
from epochfence.broker.java import find_java
from epochfence.engine.hot_path import get_hot_path_mode, is_compiled

_POM = ROOT / "bench" / "processor" / "kafka-streams" / "pom.xml"
_SAMPLE_S = 0.5
_SAMPLES = 8
_IDLE_SHARE = 0.05
_QUIET_SHARE = 0.2
WITHOUT_SHA_INSTRUCTIONS = {"OPENSSL_ia32cap": ":~0x20000000"}
"""With this variable, Python's hashlib runs as on an x86 CPU that lacks them."""


def busy_share() -> float:
    """The share of the cores that other programs use just now. The bench and its broker do not count.

    It waits some seconds for a low share, because the detached processes of the last run may still be ending.
    """
    shares = []
    for _ in range(_SAMPLES):
        shares.append(_sample())
        if shares[-1] <= _IDLE_SHARE:
            return shares[-1]
    return statistics.median(shares)


def _sample() -> float:
    stat, cores = Path("/proc/stat"), os.cpu_count() or 1
    if not stat.exists():
        return min(1.0, os.getloadavg()[0] / cores)
    own = family(os.getpid())

    def unused_s() -> float:
        idle, waiting_for_disk = map(int, stat.read_text().split()[4:6])
        return (idle + waiting_for_disk) / os.sysconf("SC_CLK_TCK") + cpu_s_of(own)

    began_s, before_s = time.monotonic(), unused_s()
    time.sleep(_SAMPLE_S)
    return max(0.0, 1 - (unused_s() - before_s) / (cores * (time.monotonic() - began_s)))


def was_quiet(busy_shares: Sequence[float]) -> bool:
    """Whether rates and times mean something. On a busy machine only CPU time and memory do."""
    return statistics.mean(busy_shares) <= _QUIET_SHARE


def conditions(busy_shares: Sequence[float], *versions: str, if_busy: str = "so rates and times are left out") -> str:
    """The sentence under a table: what can differ between the tables of a page. `section` names the machine."""
    facts = [__version__] if is_compiled() else [__version__, get_hot_path_mode()]
    facts += [*versions, f"other load {statistics.mean(busy_shares):.0%}"]
    if not was_quiet(busy_shares):
        facts.append(if_busy)
    return f"Version {', '.join(facts)}."


def section(rounds: int, few: bool) -> str:
    """For the page: what all tables of a run have in common."""
    facts = [f"{os.cpu_count()} cores ({_processor()})", f"SHA-256 at {cell(sha256_bytes_per_s() / 1e6)} MB/s"]
    facts += [f"Python {platform.python_version()}", *kafka_versions(), f"LangChain {version('langchain')}"]
    return f"Measured on {datetime.now(UTC).date()}: {', '.join(facts)}."


def sha256_bytes_per_s() -> float:
    """How fast one core hashes. A CPU with instructions for SHA-256 is several times as fast as one without."""
    data, began_s = b"x" * (8 << 20), time.thread_time()
    hashlib.sha256(data).digest()
    return len(data) / (time.thread_time() - began_s)


def can_hide_sha_instructions() -> bool:
    """Whether WITHOUT_SHA_INSTRUCTIONS makes hashing much slower. It does not if the CPU has none."""
    program = "from bench.harness.machine import sha256_bytes_per_s as rate; print(max(rate() for _ in range(3)))"
    environment = os.environ | WITHOUT_SHA_INSTRUCTIONS
    hidden = float(subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, env=environment))
    return hidden < 0.6 * max(sha256_bytes_per_s() for _ in range(3))


def kafka_versions() -> list[str]:
    """Of the broker and of Kafka Streams, of their Java, and of our client."""
    kafka = ElementTree.parse(_POM).getroot().findtext(".//{*}kafka.version")
    said = subprocess.run([find_java(), "-version"], capture_output=True, text=True, check=True).stderr
    java = said.partition(' version "')[2].partition('"')[0]
    return [f"Kafka {kafka}", f"Java {java}", f"librdkafka {confluent_kafka.libversion()[0]}"]


def _processor() -> str:
    cpuinfo = Path("/proc/cpuinfo")
    names = [line for line in cpuinfo.read_text().splitlines() if "model name" in line] if cpuinfo.exists() else []
    return names[0].partition(":")[2].strip() if names else platform.machine()
