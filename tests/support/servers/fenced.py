"""A sandbox of a cluster in which a processor runs, for the tests of clients."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from epochfence.settings import Settings, load_settings
from tests.support.processes.processor_process import RunningProcessor
from tests.support.servers.cluster import Cluster, forget, unique_prefix
from tests.support.servers.sandbox import Sandbox


@dataclass(frozen=True)
class Fenced:
    """Topics and a processor that decides what comes."""

    sandbox: Sandbox
    processor: RunningProcessor
    settings: Settings

    @property
    def options(self) -> tuple[str, ...]:
        """For a verb of the command line."""
        return ("--bootstrap-servers", self.sandbox.bootstrap, "--prefix", self.sandbox.prefix)

    @property
    def variables(self) -> dict[str, str]:
        """For the environment of a program."""
        return {"EPOCHFENCE_BOOTSTRAP_SERVERS": self.sandbox.bootstrap, "EPOCHFENCE_TOPIC_PREFIX": self.sandbox.prefix}


@contextmanager
def fence(cluster: Cluster, directory: Path, *options: str) -> Iterator[Fenced]:
    """A sandbox with a processor, watchdog and all, that is ready. `options` are the processor's."""
    prefix = unique_prefix()
    with Sandbox(cluster, prefix, directory, watchdog=True) as sandbox:
        sandbox.apply()
        processor = sandbox.processor(*options)
        processor.start()
        processor.wait_ready()
        settings = load_settings(bootstrap_servers=cluster.bootstrap_servers, topic_prefix=prefix)
        yield Fenced(sandbox, processor, settings)
    forget(cluster, prefix)
