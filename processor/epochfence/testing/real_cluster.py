"""Topics and a processor on a real broker, for tests of planners, gateways and compensators."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass

from epochfence.audit.archive import ClusterArchive
from epochfence.audit.verify import prove
from epochfence.audit.verify_findings import Proof
from epochfence.clients.connections.kafka import KafkaConnection
from epochfence.clients.connections.opening import connect
from epochfence.engine.process.temporary_processor import Processor, topics
from epochfence.settings import Settings


@dataclass(frozen=True)
class RealCluster:
    """Topics with a prefix of their own, and a processor that decides their events.

    `settings` have the cluster and the prefix, for programs that a test starts.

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
    _processor: Processor

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[KafkaConnection]:
        """A connection for clients, closed at the end.

        If the processor has ended, this raises its error, because no decision would come.
        """
        self._processor.raise_if_gone()
        async with connect(self.settings) as connection:
            assert isinstance(connection, KafkaConnection), "the settings name a cluster"
            yield connection

    def prove(self) -> Proof:
        """The result of `epochfence audit verify` for all decisions so far. A test can assert `proof.holds`.

        Raises ClusterError if the cluster does not answer.
        """
        return prove(ClusterArchive(self.settings, self.bootstrap_servers), at_rest=False)


@contextmanager
def real_cluster(settings: Settings, bootstrap_servers: str) -> Iterator[RealCluster]:
    """Create the topics and start `epochfence run` in a process of its own. At the end both are removed.

    Raises UsageError, ClusterError or the processor's error if it does not become ready.
    """
    with (
        topics(settings, bootstrap_servers, keep=False, progress=lambda line: None),
        # Without /metrics, because another processor may use the port.
        Processor(settings, bootstrap_servers, "test", "--metrics-address", "") as processor,
    ):
        processor.wait_ready()
        yield RealCluster(bootstrap_servers, settings.topic_prefix, settings, processor)
