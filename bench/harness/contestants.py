"""Who is measured, and how each is started."""

import sys
import uuid
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from bench.harness import earlier_release, java_program, machine
from bench.harness.processes import ROOT
from bench.harness.report import count
from bench.harness.stage import Stage

_OWN_JAVA_OPTIONS = {"JDK_JAVA_OPTIONS": ""}
"""Inherited options would change what is measured, and Java does not start with two collectors."""
_HEAP = ("-Xms4g", "-Xmx4g")

RELEASED = f"release {earlier_release.RELEASE}"
WITH_REGISTRY = "registry framing: "
WITHOUT_SHA = "SHA instructions hidden: "


@dataclass(frozen=True)
class Contestant:
    """`command` makes the command line that decides what is on a stage, with its files in a directory.

    `readies` is how often it says `ready`.
    """

    name: str
    command: Callable[[Stage, Path], list[str]]
    readies: int = 1
    environment: dict[str, str] = field(default_factory=dict)
    decides: bool = True
    """False if it only copies its inputs."""


def released(workers: int) -> Contestant:
    """The processor of the last release, compiled."""
    package = {"PYTHONPATH": str(earlier_release.compiled_package())}
    return replace(ours(workers), name=RELEASED, environment=package)


def with_registry(who: Contestant, url: str) -> Contestant:
    """The same program for events with Confluent's framing. Both programs read this variable."""
    environment = {**who.environment, "EPOCHFENCE_SCHEMA_REGISTRY_URL": url}
    return replace(who, name=f"{WITH_REGISTRY}{who.name}", environment=environment)


def without_sha(who: Contestant) -> Contestant:
    """The same Python program as on a CPU without instructions for SHA-256."""
    return replace(who, name=f"{WITHOUT_SHA}{who.name}", environment=who.environment | machine.WITHOUT_SHA_INSTRUCTIONS)


def pass_through() -> Contestant:
    """A transaction of librdkafka's in which nothing is decided: the ceiling."""
    return Contestant(
        "pass-through",
        lambda stage, directory: [sys.executable, "-m", "bench.processor.pass_through", *stage.where],
        decides=False,
    )


def ours(workers: int, commit_interval_ms: int | None = None, *, interpreted: bool = False) -> Contestant:
    """The processor as a person starts it; `interpreted`: this tree's source, whatever was compiled."""

    def command(stage: Stage, directory: Path) -> list[str]:
        options = ["--workers", str(workers), "--metrics-address", "", *stage.where]
        return [sys.executable, "-m", "epochfence", "run", *options]

    name = f"epochfence, {count(workers, 'worker')}{', interpreted' if interpreted else ''}"
    environment = {"EPOCHFENCE_REFUSE_COPIED_EVENTS": "false"}  # a backlog has answers before any decision
    if commit_interval_ms is not None:
        name += f", commits every {commit_interval_ms} ms"
        environment["EPOCHFENCE_COMMIT_INTERVAL_MS"] = str(commit_interval_ms)
    if interpreted:
        environment["PYTHONPATH"] = str(ROOT / "processor")
    return Contestant(name, command, readies=workers, environment=environment)


def profiled(file: Path) -> Contestant:
    """The processor with clocks at its parts, which it writes to `file` at the end."""

    def command(stage: Stage, directory: Path) -> list[str]:
        options = ["--worker", "0", "--metrics-address", "", *stage.where]
        return [sys.executable, "-m", "bench.processor.profile_run", str(file), "run", *options]

    return Contestant("epochfence, profiled", command)


def kafka_streams(
    threads: int,
    commit_interval_ms: int = 1_000,
    *,
    cache: bool = False,
    collector: str = "Parallel",
    overrides: Mapping[str, object] | None = None,
) -> Contestant:
    """The same fold as a processor of Kafka Streams, exactly_once_v2. Each start is an application of its own."""

    def command(stage: Stage, directory: Path) -> list[str]:
        application = f"{stage.prefix}streams-{uuid.uuid4().hex[:6]}"
        settings = {
            "bootstrap.servers": stage.bootstrap,
            "application.id": application,
            "state.dir": directory / application,
            "num.stream.threads": threads,
            "commit.interval.ms": commit_interval_ms,
            # A thread that waits for records does not commit. So it must not wait longer than the interval.
            "poll.ms": min(100, max(1, commit_interval_ms)),
            **({} if cache else {"statestore.cache.max.bytes": 0}),
            **(overrides or {}),
        }
        told = [f"{name}={value}" for name, value in settings.items()]
        return java_program.command([*_HEAP, f"-XX:+Use{collector}GC"], stage.prefix, str(stage.partitions), *told)

    return Contestant(f"Kafka Streams, {count(threads, 'thread')}", command, environment=_OWN_JAVA_OPTIONS)
