"""A Kafka client has threads and sockets, and reconnects for as long as it exists. None may outlive its use."""

import asyncio
import gc
import subprocess
import sys

import pytest

from epochfence.broker.local import free_port
from epochfence.clients import Permit, Planner, connect
from epochfence.errors import AccessError, UsageError
from epochfence.log.kafka.committed_log import CommittedLog
from epochfence.log.topics import DECISIONS
from tests.cluster import kafka_clients
from tests.corner import until
from tests.verbs import environment

pytestmark = [pytest.mark.integration, pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")]


@pytest.fixture
def opened(fenced):
    """Returns the clients that the test has opened and that still exist. The garbage collector does not help."""
    before = kafka_clients()
    gc.disable()
    yield lambda: kafka_clients() - before
    gc.enable()


def test_a_closed_connection_has_no_client_left(fenced, opened):
    async def scene():
        async with connect(fenced.settings) as connection, Planner(connection, "agent") as planner:
            permit = await planner.open("book", timeout_ms=60_000)
            assert isinstance(await planner.resume(permit.call_id), Permit)
            await connection.calls(lambda record: True)
            assert opened()
        return connection

    kept = asyncio.run(scene())
    until(lambda: not opened(), f"{kept} has no client", 5)


@pytest.mark.parametrize(
    ("changes", "kind"),
    [({"topic_prefix": "misspelt."}, UsageError), ({"kafka": {"security.protocol": "SSL"}}, AccessError)],
)
def test_the_error_of_a_failed_connection_holds_no_client(fenced, opened, changes, kind):
    async def scene():
        async with connect(fenced.settings.model_copy(update=changes)):
            pass

    with pytest.raises(kind) as kept:
        asyncio.run(scene())
    until(lambda: not opened(), f"{kept} holds no client", 5)


def test_a_closed_reader_has_no_client_left(fenced, opened):
    with CommittedLog(fenced.settings, fenced.corner.bootstrap, DECISIONS) as kept:
        kept.all_of([0])
        assert opened()
    until(lambda: not opened(), f"{kept} has no client", 5)


ABANDONED = """
import sys
from epochfence.log.kafka.reconnect import lasting_admin
from tests.cluster import kafka_clients
from tests.corner import until

lasting_admin({"bootstrap.servers": sys.argv[1]}).describe_cluster(request_timeout=0.3)
until(lambda: not kafka_clients(), "the client has ended")
"""


def test_a_request_that_nobody_waits_for_does_not_abort_the_process():
    command = [sys.executable, "-c", ABANDONED, f"127.0.0.1:{free_port()}"]
    ran = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=60, check=False)
    assert ran.returncode == 0, ran.stderr
