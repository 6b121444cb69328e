"""A processor whose Kafka clients stand still at a chosen point while a file is there: for faults at an exact moment.

As a module it is `epochfence run` with these clients; nothing else of the product is changed:

    python -m tests.support.programs.held_processor POINT GATE --slot NAME ...

While the file GATE is there, it writes GATE.reached when it comes to POINT, and waits until GATE has gone. The points:

    fetched     records were fetched, and nothing was decided of them
    begin       what was fetched is decided, or some of it, and nothing of that is at the cluster
    offsets     the transaction is begun; the offsets come next, the decisions before them only where they are many
    pending     the offsets are at the cluster; a short transaction fetches once more before its commit
    commit      the offsets and the decisions are at the cluster; the commit comes next
    committed   the cluster has committed, and the processor does not know it yet

A transaction for `epoch-table` alone, which comes when it is quiet, passes by.
"""

import os
import sys
import time
from pathlib import Path
from typing import Any

from confluent_kafka import Consumer, Message, Producer

from tests.support.processes.processor_process import RunningProcessor
from tests.support.processes.verbs import ROOT
from tests.support.servers.cluster import Cluster

POINTS = ("fetched", "begin", "offsets", "pending", "commit", "committed")


class OtherProcessor(RunningProcessor):
    """`epochfence run` by way of a module of ours, which changes one thing and then runs it.

    `interpreted`: what it changes cannot be changed where it is compiled, so this tree's source is run.
    """

    def __init__(
        self, *arguments: Any, module: str, told: list[str], interpreted: bool = False, **options: Any
    ) -> None:
        super().__init__(*arguments, **options)
        self._command = [sys.executable, "-m", module, *told]
        self._interpreted = interpreted

    def command(self) -> list[str]:
        """The module, and what it is told."""
        return self._command

    def environment(self) -> dict[str, str]:
        """With this repository, in which the module is."""
        here = super().environment()
        source = [str(ROOT / "processor")] if self._interpreted else []
        here["PYTHONPATH"] = os.pathsep.join([*source, here["PYTHONPATH"], str(ROOT)])
        return here


class HeldProcessor(OtherProcessor):
    """`epochfence run` that is held at `point` when it comes there, after `hold`."""

    def __init__(
        self,
        cluster: Cluster,
        prefix: str,
        directory: Path,
        *,
        point: str,
        module: str = "tests.support.programs.held_processor",
        told: tuple[str, ...] = (),
        **options: Any,
    ) -> None:
        assert point in (*POINTS, "close")
        self.gate = directory / f"{point}.gate"
        super().__init__(cluster, prefix, directory, module=module, told=[*told, point, str(self.gate)], **options)

    def hold(self) -> None:
        """From now on it is held when it comes to its point."""
        reached(self.gate).unlink(missing_ok=True)
        self.gate.touch()

    def release(self) -> None:
        """It goes on, and is not held again."""
        self.gate.unlink(missing_ok=True)

    def is_held(self) -> bool:
        """Whether it stands at its point."""
        return reached(self.gate).exists()

    def has_lost_its_session(self) -> bool:
        """Whether its consumer has given up its member id while the processor was held."""
        return self.gate.with_suffix(".lost").exists()


def reached(gate: Path) -> Path:
    return gate.with_suffix(".reached")


class _Gate:
    point = ""
    path = Path()
    consumer: Consumer | None = None
    has_fetched = False
    """Since the last commit: so there is something to decide."""

    @classmethod
    def pass_by(cls, point: str) -> None:
        if point != cls.point or not cls.has_fetched or not cls.path.exists():
            return
        reached(cls.path).touch()
        while cls.path.exists():
            if cls.consumer is not None and not cls.consumer.memberid():
                cls.path.with_suffix(".lost").touch()
            time.sleep(0.005)


class _HeldConsumer(Consumer):
    _fetched = False

    def poll(self, *arguments: Any, **options: Any) -> Message | None:
        message = super().poll(*arguments, **options)
        self._fetched = message is not None and message.error() is None
        return message

    def consume(self, *arguments: Any, **options: Any) -> list[Message]:
        messages = super().consume(*arguments, **options)
        if self._fetched or any(message.error() is None for message in messages):
            _Gate.has_fetched, _Gate.consumer = True, self
            _Gate.pass_by("fetched")
        return messages

    def close(self) -> None:
        _Gate.has_fetched = True  # this point needs no record
        _Gate.consumer = None
        _Gate.pass_by("close")
        super().close()


class _HeldProducer(Producer):
    def begin_transaction(self, *arguments: Any, **options: Any) -> None:
        _Gate.pass_by("begin")
        super().begin_transaction(*arguments, **options)

    def send_offsets_to_transaction(self, *arguments: Any, **options: Any) -> None:
        self.flush(30)
        _Gate.pass_by("offsets")
        super().send_offsets_to_transaction(*arguments, **options)
        _Gate.pass_by("pending")

    def commit_transaction(self, *arguments: Any, **options: Any) -> None:
        self.flush(30)
        _Gate.pass_by("commit")
        super().commit_transaction(*arguments, **options)
        _Gate.pass_by("committed")
        _Gate.has_fetched = False


def run_held(point: str, gate: str, options: list[str]) -> None:
    """`epochfence run` with clients that stand still at the point while the gate is there."""
    from epochfence.cli.main import main as epochfence
    from epochfence.engine.process import worker

    _Gate.point, _Gate.path = point, Path(gate)
    worker.Consumer = _HeldConsumer  # type: ignore[attr-defined]
    worker.Producer = _HeldProducer  # type: ignore[attr-defined]
    sys.argv = ["epochfence", "run", *options]
    epochfence()


def main() -> None:
    _, point, gate, *options = sys.argv
    run_held(point, gate, options)


if __name__ == "__main__":
    main()
