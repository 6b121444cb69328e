"""A Kafka client has threads and sockets, and reconnects for as long as it exists. None may outlive its use."""

import asyncio
import gc
import subprocess
import sys

import pytest

from epochfence.audit import open_cluster, read_timeline
from epochfence.clients import Permit, Planner, connect
from epochfence.clients.connections.interface import ConnectionClosedError
from epochfence.errors import AccessError, UsageError
from epochfence.log.kafka.committed_log import CommittedLog
from epochfence.log.topics import DECISIONS
from tests.support.logs import builders
from tests.support.processes.verbs import environment
from tests.support.servers.cluster import kafka_clients
from tests.support.servers.ports import free_port
from tests.support.waiting import until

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
    until(lambda: not opened(), f"{kept} has no client")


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
    until(lambda: not opened(), f"{kept} holds no client")


def test_a_closed_reader_has_no_client_left(fenced, opened):
    with CommittedLog(fenced.settings, fenced.sandbox.bootstrap, DECISIONS) as kept:
        kept.fetch_full_spans([0])
        assert opened()
    until(lambda: not opened(), f"{kept} has no client")


def test_an_archive_takes_its_client_with_it(fenced, opened):
    read_timeline(open_cluster(fenced.settings), "7")
    until(lambda: not opened(), "the archive's client has ended")


def test_a_cancelled_connect_leaves_no_client(fenced, opened):
    async def scene():
        connecting = asyncio.create_task(connect(fenced.settings).__aenter__())
        while not opened():
            await asyncio.sleep(0)
        assert connecting.cancel()
        await asyncio.to_thread(until, lambda: not opened(), "its client has ended")

    asyncio.run(scene())


def test_a_cancelled_close_still_closes(fenced, opened):
    async def scene():
        with pytest.raises(TimeoutError):  # noqa: PT012
            async with asyncio.timeout(None) as limit, connect(fenced.settings) as connection:
                await connection.append(builders.call(call_id="cancelled"))
                await connection.max_body_bytes()
                limit.reschedule(0)
        return connection

    kept = asyncio.run(scene())
    until(lambda: not opened(), f"{kept} has no client")


def test_a_close_refuses_lookups_and_events_that_have_not_begun(fenced, opened, caplog):
    async def again_and_again(ask):
        with pytest.raises(ConnectionClosedError):  # noqa: PT012
            while True:
                await ask()

    async def scene():
        async with connect(fenced.settings) as connection:
            asks = [connection.max_body_bytes, lambda: connection.append(builders.call(call_id="again"))] * 3
            asking = asyncio.gather(*map(again_and_again, asks))
            await connection.max_body_bytes()
        await asking
        await again_and_again(connection.max_body_bytes)
        return connection

    kept = asyncio.run(scene())
    until(lambda: not opened(), f"{kept} has no client")
    gc.collect()
    assert "never retrieved" not in caplog.text


FORKED = """
import os, signal, sys
from epochfence.audit import open_cluster
from epochfence.log.kafka.committed_log import CommittedLog
from epochfence.settings import load_settings

settings = load_settings(bootstrap_servers=sys.argv[1], topic_prefix=sys.argv[2])
archive = open_cluster(settings)
if (child := os.fork()) == 0:
    signal.alarm(50)
    archive = open_cluster(settings)
    sys.exit(0)
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)

# A new consumer connects in the background. So this child may inherit glibc's locked resolver, and opens no client.
with CommittedLog(settings, sys.argv[1], "decisions") as log:
    if (child := os.fork()) == 0:
        signal.alarm(50)
        del archive
        sys.exit(0)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), list(log.fetch_full_spans([0])))
"""


def test_a_forked_process_leaves_the_clients_of_its_parent_alone(fenced):
    command = [sys.executable, "-c", FORKED, fenced.sandbox.bootstrap, fenced.sandbox.prefix]
    ran = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=60, check=False)
    assert ran.stdout == "0\n0 [0]\n", ran.stderr


ABANDONED = """
import sys
from epochfence.log.kafka.reconnect import create_reconnecting_admin
from tests.support.servers.cluster import kafka_clients
from tests.support.waiting import until

create_reconnecting_admin({"bootstrap.servers": sys.argv[1]}).describe_cluster(request_timeout=0.3)
until(lambda: not kafka_clients(), "the client has ended")
"""


def test_a_request_that_nobody_waits_for_does_not_abort_the_process():
    command = [sys.executable, "-c", ABANDONED, f"127.0.0.1:{free_port()}"]
    ran = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=60, check=False)
    assert ran.returncode == 0, ran.stderr
