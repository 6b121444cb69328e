"""Temporary topics and a processor subprocess on a real Kafka broker, for the `epochfence_cluster` fixture."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass

from epochfence.audit.live_sources import ClusterSource
from epochfence.audit.verification.findings import Proof
from epochfence.audit.verification.verifier import prove
from epochfence.clients.connections.kafka import KafkaConnection
from epochfence.clients.connections.opening import connect
from epochfence.engine.process.temporary_processor import TemporaryProcessor, temporary_topics
from epochfence.settings import Settings


@dataclass(frozen=True)
class RealCluster:
    """Uniquely prefixed topics, and a running processor that decides their events.

    `settings` holds the address and the prefix, for any programs that the test starts.

    Example:

        import asyncio
        from epochfence.clients import Committed, Planner

        def test_a_call_commits(epochfence_cluster):  # a fixture of epochfence.testing.plugin
            async def scenario():
                async with epochfence_cluster.connect() as connection, Planner(connection, "agent") as planner:
                    return await planner.run(lambda run: "seat 12", tool="reserve")

            assert isinstance(asyncio.run(scenario()), Committed)
            assert epochfence_cluster.prove().holds
    """

    bootstrap_servers: str
    prefix: str
    settings: Settings
    _processor: TemporaryProcessor

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[KafkaConnection]:
        """Open a client connection for the duration of the block.

        Raises the processor's error if it has exited, since clients would wait in vain for decisions.
        """
        self._processor.raise_if_exited()
        async with connect(self.settings) as connection:
            assert isinstance(connection, KafkaConnection), "the settings name a cluster"
            yield connection

    def prove(self) -> Proof:
        """Verify all decisions so far, like `epochfence audit verify`. Assert `.holds` on the result.

        Raises ClusterError if the cluster is unreachable.
        """
        return prove(ClusterSource(self.settings, self.bootstrap_servers), at_rest=False)  # the processor is running


@contextmanager
def run_real_cluster(settings: Settings, bootstrap_servers: str) -> Iterator[RealCluster]:
    """Create the topics and start `epochfence run` as a subprocess. Stop it and delete the topics on exit.

    Raises UsageError, ClusterError or the processor's error if it does not become ready.
    """
    with (
        temporary_topics(settings, bootstrap_servers, keep=False, progress=lambda line: None),
        # Without /metrics, because another processor may use the port.
        TemporaryProcessor(settings, bootstrap_servers, "test", "--metrics-address", "") as processor,
    ):
        processor.wait_ready()
        yield RealCluster(bootstrap_servers, settings.topic_prefix, settings, processor)
