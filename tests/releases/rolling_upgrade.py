"""Agents and processor slots that change their version while they run."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from epochfence.clients.reading.listing import list_decisions
from epochfence.settings import load_settings
from tests.releases.earlier_version import EarlierProcessor
from tests.support.processes.verbs import ROOT
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import until

SOME_CALLS = 6
_PATIENCE_S = 90.0


class Agent:
    """upgrade_client.py or upgrade_replica.py under one of the versions."""

    def __init__(
        self, name: str, directory: Path, log: str, prefix: str, variables: dict[str, str], program: str
    ) -> None:
        self.name = name
        self._out, self._err = directory / f"{name}.out", directory / f"{name}.err"
        with self._out.open("wb") as out, self._err.open("wb") as err:
            self.process = subprocess.Popen(
                [sys.executable, str(ROOT / "tests" / "releases" / program), name, log, prefix],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
                env=variables,
                cwd=directory,
            )

    def ended(self) -> dict[str, str]:
        """How each call ended, by its call_id."""
        return dict(line.split() for line in self._out.read_text().splitlines())

    def wait_for(self, calls: int) -> None:
        """Wait until it has seen so many more calls to their ends."""
        wanted = len(self.ended()) + calls
        until(
            lambda: len(self.ended()) >= wanted or self.process.poll() is not None, f"{self.name} goes on", _PATIENCE_S
        )
        assert self.process.poll() is None, self._err.read_text()[-4_000:]

    def stop(self) -> dict[str, str]:
        """Let every call come to its end."""
        self.process.send_signal(signal.SIGTERM)
        assert self.process.wait(_PATIENCE_S) == 0, self._err.read_text()[-4_000:]
        return self.ended()


@contextmanager
def agent(
    name: str, directory: Path, log: str, prefix: str, variables: dict[str, str], program: str = "upgrade_client.py"
) -> Iterator[Agent]:
    """It does not outlive the test."""
    started = Agent(name, directory, log, prefix, variables, program)
    try:
        yield started
    finally:
        if started.process.poll() is None:
            started.process.kill()
            started.process.wait()


def slot(name: str, sandbox: Sandbox) -> EarlierProcessor:
    directory = sandbox.directory / name
    directory.mkdir()
    options = ("--metrics-address", "")
    made = EarlierProcessor(sandbox.cluster, sandbox.prefix, directory, *options, slot=name, cwd=directory, parent=True)
    return sandbox.see_to(made)


def restart(processor: EarlierProcessor, package: Path | None, rules_version: int | None = None) -> None:
    """As an operator does: stop, change the version or the settings, start."""
    if processor.has_started:
        assert processor.stop() == 0, processor.excerpt()
    processor.package = package
    lines = ["session_timeout_ms = 6000\n", "transaction_timeout_ms = 3000\n"]
    if rules_version is not None:
        lines.append(f"rules_version = {rules_version}\n")
    (processor.stdout.parent / "epochfence.toml").write_text("".join(lines))
    processor.start()
    processor.wait_ready()


def rules_of(sandbox: Sandbox) -> set[int]:
    """Under which rules the newest decision of each partition was made."""
    newest: dict[int, int] = {}
    settings = load_settings(bootstrap_servers=sandbox.bootstrap, topic_prefix=sandbox.prefix)
    for decided in list_decisions(settings, sandbox.bootstrap):
        newest[decided.partition] = decided.decision.rules_version
    return set(newest.values())
