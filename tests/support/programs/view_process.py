"""A process that applies decisions to a database, to be stopped and killed.

    python -m tests.support.programs.view_process BOOTSTRAP PREFIX DATABASE NAME [HOLD_AFTER]

It shares the view `orders`, writes a row (place, applied_by NAME) for each decision, and says `applied` after each of
its rows. After HOLD_AFTER rows of one transaction it says `held` and waits there. SIGTERM stops it.
"""

import asyncio
import signal
import subprocess
import sys
import time
from pathlib import Path
from types import TracebackType

from sqlalchemy import Connection, create_engine, text

from epochfence.clients.connections.opening import connect
from epochfence.clients.reading.decision_reader import Decisions
from epochfence.log.committed_decision import CommittedDecision
from epochfence.settings import load_settings
from tests.support.processes.verbs import ROOT, environment

STOP_TIMEOUT_S = 30.0


class ViewProcess:
    """One of them. As a context manager nothing is left behind."""

    def __init__(self, directory: Path, *arguments: str) -> None:
        self._log = directory / f"view-{arguments[3]}.log"
        with self._log.open("ab") as out:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "tests.support.programs.view_process", *arguments],
                stdin=subprocess.PIPE,
                stdout=out,
                stderr=out,
                cwd=ROOT,
                env=environment(),
            )

    def __enter__(self) -> "ViewProcess":
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        if self._process.poll() is None:
            self.kill()

    def wait_for(self, line: str, timeout_s: float = 60.0) -> None:
        """Until it has said so."""
        deadline = time.monotonic() + timeout_s
        while line not in self._log.read_text("utf-8", "replace").splitlines():
            assert self._process.poll() is None, self.excerpt()
            assert time.monotonic() < deadline, f"it did not say {line!r}{self.excerpt()}"
            time.sleep(0.02)

    def stop(self) -> int:
        """SIGTERM, and wait. Returns the exit code."""
        self._process.send_signal(signal.SIGTERM)
        return self._process.wait(STOP_TIMEOUT_S)

    def kill(self) -> None:
        """SIGKILL, and wait."""
        self._process.kill()
        self._process.wait()

    def excerpt(self) -> str:
        """The end of what it wrote, for a failure's message."""
        return f"\n--- {self._log.name}, its end ---\n{self._log.read_text('utf-8', 'replace')[-4_000:]}"


async def _main(bootstrap: str, prefix: str, database: str, name: str, hold_after: str = "0") -> None:
    engine = create_engine(database)
    of_transaction: dict[int, int] = {}

    def write(connection: Connection, found: CommittedDecision) -> None:
        values = {"place": f"{found.partition}/{found.decision.seq}", "by": name}
        connection.execute(text("INSERT INTO orders VALUES (:place, :by)"), values)
        print("applied", flush=True)
        rows = of_transaction[id(connection)] = of_transaction.get(id(connection), 0) + 1
        if rows == int(hold_after):
            print("held", flush=True)
            sys.stdin.read()

    # The shortest that a cluster allows, so that one that was killed is soon missed.
    settings = load_settings(bootstrap_servers=bootstrap, topic_prefix=prefix, session_timeout_ms=6_000)
    async with connect(settings) as connection:
        applying = asyncio.ensure_future(Decisions(connection).apply(engine, write, view="orders", shared=True))
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, applying.cancel)
        try:
            await applying
        except asyncio.CancelledError:
            print("stopped", flush=True)
    engine.dispose()


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
