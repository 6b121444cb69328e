"""Context managers for temporary Kafka topics and a processor subprocess, for the demo and users' tests."""

import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient

from epochfence.engine.process.supervisor import build_worker_command
from epochfence.errors import ClusterError, EpochfenceError, FencedError, LogError, UsageError
from epochfence.log.kafka.admin_requests import RESPONSE_TIMEOUT_S, call_kafka
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.group_requests import delete_group
from epochfence.log.kafka.options import reader_config, sender_config
from epochfence.log.kafka.propagation import wait_for_every_broker
from epochfence.log.kafka.topic_requirements import TopicRequirements
from epochfence.log.kafka.topic_setup import apply_topics
from epochfence.log.topics import load_topic_specs, topic_name
from epochfence.settings import Settings

Progress = Callable[[str], None]

_READY_TIMEOUT_S = 60.0
_STOP_TIMEOUT_S = 15.0
_POLL_INTERVAL_S = 0.02
_ERROR_BY_EXIT_CODE: dict[int, type[EpochfenceError]] = {
    kind.exit_code: kind for kind in (UsageError, ClusterError, LogError, FencedError)
}


@contextmanager
def temporary_topics(settings: Settings, bootstrap: str, *, keep: bool, progress: Progress) -> Iterator[None]:
    """Create the topics for `settings.topic_prefix`. On exit, delete them and the processor's group unless `keep`."""
    admin = open_admin(settings, bootstrap)
    # Check the connection outside the `try`: with an unreachable cluster there is nothing to clean up.
    call_kafka("list the topics", lambda: admin.list_topics(timeout=RESPONSE_TIMEOUT_S))
    try:
        apply_topics(
            admin,
            sender_config(settings, bootstrap),
            settings.topic_prefix,
            reader_config=reader_config(settings, bootstrap),
            requirements=TopicRequirements.from_settings(settings),
        )
        yield
    finally:
        if not keep:
            _delete_topics_and_group(admin, settings.topic_prefix, progress)


def _delete_topics_and_group(admin: AdminClient, prefix: str, progress: Progress) -> None:
    """Report failures to `progress` instead of raising, which could mask an earlier exception."""
    names = [topic_name(prefix, name) for name in load_topic_specs()]
    try:
        metadata = admin.list_topics(timeout=RESPONSE_TIMEOUT_S)
        # Delete all names, because the list may lack a topic that was created a moment ago.
        for name, future in admin.delete_topics(names, request_timeout=RESPONSE_TIMEOUT_S).items():
            failure = future.exception(timeout=RESPONSE_TIMEOUT_S + 1)
            if failure is not None and name in metadata.topics:
                raise failure
        wait_for_every_broker(admin, metadata.brokers, dict.fromkeys(names))  # None values: wait until they are deleted
        _delete_group_if_listed(admin, f"{prefix}processor")
    except (KafkaException, TimeoutError) as error:
        # A killed processor stays a member until its session ends. Kafka drops an empty group later.
        progress(f"could not delete everything under {prefix}: {error}")


def _delete_group_if_listed(admin: AdminClient, group: str) -> None:
    groups = admin.list_consumer_groups(request_timeout=RESPONSE_TIMEOUT_S).result(timeout=RESPONSE_TIMEOUT_S + 1)
    if any(listing.group_id == group for listing in groups.valid):
        delete_group(admin, group)


class TemporaryProcessor:
    def __init__(self, settings: Settings, bootstrap: str, slot: str, *options: str) -> None:
        target_args = ["--bootstrap-servers", bootstrap, "--prefix", settings.topic_prefix, "--slot", slot]
        # Start the worker directly, without a supervisor.
        self._command = build_worker_command(["--worker", "0", *target_args, *options])
        self._slot = slot
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> "TemporaryProcessor":
        self._temp_dir = tempfile.TemporaryDirectory(prefix=f"epochfence-{self._slot}-")
        self._stdout_path = Path(self._temp_dir.name) / "stdout"
        self._stderr_path = Path(self._temp_dir.name) / "stderr"
        try:
            with self._stdout_path.open("wb") as stdout, self._stderr_path.open("wb") as stderr:
                # A new session shields the worker from Ctrl-C, so `stop` can shut it down cleanly. The stdin pipe makes
                # it exit if this process is killed.
                self._process = subprocess.Popen(
                    self._command, stdin=subprocess.PIPE, stdout=stdout, stderr=stderr, start_new_session=True
                )
        except BaseException:  # a signal may come before the with statement begins
            self.stop()
            self._temp_dir.cleanup()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
        self._temp_dir.cleanup()

    def wait_ready(self) -> None:
        """Wait for the `ready …` line. Raises the worker's error if it exits, or ClusterError on a timeout."""
        deadline = time.monotonic() + _READY_TIMEOUT_S
        while b"ready " not in self._stdout_path.read_bytes():
            self.raise_if_exited()
            if time.monotonic() > deadline:
                suffix = self._read_error_suffix()
                raise ClusterError(f"the processor was not ready within {_READY_TIMEOUT_S:.0f} s{suffix}")
            time.sleep(_POLL_INTERVAL_S)

    def raise_if_exited(self) -> None:
        code = None if self._process is None else self._process.poll()
        if code is None:
            return
        error_type = _ERROR_BY_EXIT_CODE.get(code, EpochfenceError)
        raise error_type(f"the processor stopped with exit code {code}{self._read_error_suffix()}")

    def _read_error_suffix(self) -> str:
        lines = self._stderr_path.read_text("utf-8", "replace").strip().splitlines()
        return f": {lines[-1].removeprefix('epochfence: ')}" if lines else ""

    def stop(self) -> None:
        process, self._process = self._process, None
        if process is None:
            return
        with process:  # closes its pipe, and waits
            process.terminate()
            try:
                process.wait(_STOP_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()
