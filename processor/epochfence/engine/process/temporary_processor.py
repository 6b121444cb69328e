"""Context managers for temporary Kafka topics and a processor subprocess, for the demo and users' tests."""

import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient

from epochfence.engine.process.supervisor import worker_command
from epochfence.errors import ClusterError, EpochfenceError, FencedError, LogError, UsageError
from epochfence.log.kafka.admin_requests import ANSWER_TIMEOUT_S, ask
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.group_requests import delete_group
from epochfence.log.kafka.options import reader_config, sender_config
from epochfence.log.kafka.propagation import wait_for_every_broker
from epochfence.log.kafka.topic_requirements import TopicNeeds
from epochfence.log.kafka.topic_setup import apply_topics, load_topic_specs, topic_name
from epochfence.settings import Settings

Progress = Callable[[str], None]

_READY_TIMEOUT_S = 60.0
_LEAVE_TIMEOUT_S = 15.0
_POLL_S = 0.02
_LEFT_WITH: dict[int, type[EpochfenceError]] = {
    kind.exit_code: kind for kind in (UsageError, ClusterError, LogError, FencedError)
}


@contextmanager
def topics(settings: Settings, bootstrap: str, *, keep: bool, progress: Progress) -> Iterator[None]:
    """Create the topics for `settings.topic_prefix`. On exit, delete them and the processor's group unless `keep`."""
    admin = open_admin(settings, bootstrap)
    # Check the connection outside the `try`: with an unreachable cluster there is nothing to clean up.
    ask("list the topics", lambda: admin.list_topics(timeout=ANSWER_TIMEOUT_S))
    try:
        apply_topics(
            admin,
            sender_config(settings, bootstrap),
            settings.topic_prefix,
            reader_config=reader_config(settings, bootstrap),
            needs=TopicNeeds.of(settings),
        )
        yield
    finally:
        if not keep:
            _delete(admin, settings.topic_prefix, progress)


def _delete(admin: AdminClient, prefix: str, progress: Progress) -> None:
    """Report failures to `progress` instead of raising, which could mask an earlier exception."""
    names = [topic_name(prefix, name) for name in load_topic_specs()]
    try:
        listed = admin.list_topics(timeout=ANSWER_TIMEOUT_S)
        # Delete all names, because the list may lack a topic that was created a moment ago.
        for name, deleted in admin.delete_topics(names, request_timeout=ANSWER_TIMEOUT_S).items():
            failure = deleted.exception(timeout=ANSWER_TIMEOUT_S + 1)
            if failure is not None and name in listed.topics:
                raise failure
        wait_for_every_broker(admin, listed.brokers, dict.fromkeys(names))
        _delete_group_if_listed(admin, f"{prefix}processor")
    except (KafkaException, TimeoutError) as error:
        # A killed processor stays a member until its session ends. Kafka drops an empty group later.
        progress(f"could not delete everything under {prefix}: {error}")


def _delete_group_if_listed(admin: AdminClient, group: str) -> None:
    listed = admin.list_consumer_groups(request_timeout=ANSWER_TIMEOUT_S).result(timeout=ANSWER_TIMEOUT_S + 1)
    if any(found.group_id == group for found in listed.valid):
        delete_group(admin, group)


class Processor:
    """A context manager that runs one `epochfence run` worker in a subprocess."""

    def __init__(self, settings: Settings, bootstrap: str, slot: str, *options: str) -> None:
        where = ["--bootstrap-servers", bootstrap, "--prefix", settings.topic_prefix, "--slot", slot]
        # Start the worker directly, without a supervisor.
        self._command = worker_command(["--worker", "0", *where, *options])
        self._slot = slot
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> "Processor":
        self._folder = tempfile.TemporaryDirectory(prefix=f"epochfence-{self._slot}-")
        self._said, self._log = Path(self._folder.name) / "stdout", Path(self._folder.name) / "stderr"
        try:
            with self._said.open("wb") as said, self._log.open("wb") as log:
                # A new session shields the worker from Ctrl-C, so `stop` can shut it down cleanly. The stdin pipe makes
                # it exit if this process is killed.
                self._process = subprocess.Popen(
                    self._command, stdin=subprocess.PIPE, stdout=said, stderr=log, start_new_session=True
                )
        except BaseException:  # a signal may come before the with statement begins
            self.stop()
            self._folder.cleanup()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
        self._folder.cleanup()

    def wait_ready(self) -> None:
        """Wait for the `ready …` line. Raises the worker's error if it exits, or ClusterError on a timeout."""
        deadline = time.monotonic() + _READY_TIMEOUT_S
        while b"ready " not in self._said.read_bytes():
            self.raise_if_gone()
            if time.monotonic() > deadline:
                raise ClusterError(f"the processor was not ready within {_READY_TIMEOUT_S:.0f} s{self._last_words()}")
            time.sleep(_POLL_S)

    def raise_if_gone(self) -> None:
        code = None if self._process is None else self._process.poll()
        if code is None:
            return
        raise _LEFT_WITH.get(code, EpochfenceError)(f"the processor left with exit code {code}{self._last_words()}")

    def _last_words(self) -> str:
        lines = self._log.read_text("utf-8", "replace").strip().splitlines()
        return f": {lines[-1].removeprefix('epochfence: ')}" if lines else ""

    def stop(self) -> None:
        """Send SIGTERM, then SIGKILL after a timeout."""
        process, self._process = self._process, None
        if process is None:
            return
        with process:  # closes its pipe, and waits
            process.terminate()
            try:
                process.wait(_LEAVE_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()
