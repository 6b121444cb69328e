"""What docs/guides/monitor.md says holds for real processes on a file."""

from contextlib import nullcontext, suppress

import httpx
import pytest

from epochfence.text.key_masking import to_alias
from tests.support.logs.file_log import end_processors, processors_of
from tests.support.processes.hosted_programs import Host, programs_of
from tests.support.processes.hung_agent import close_hung_agent, frozen, recover
from tests.support.servers.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.rotating(files="programs on a file")

WORKER = """
import sys
from prometheus_client import CollectorRegistry, generate_latest, multiprocess
from tools import ship
from epochfence import Fence
from epochfence.agents.metrics import FenceCollector

with Fence.start([ship], tenant=None) as fence, fence.step(sys.argv[1], step=1, tool_call_id="a"):
    ship("lamp")
    registry = CollectorRegistry()
    multiprocess.MultiProcessCollector(registry)
    registry.register(FenceCollector())
    print(generate_latest(registry).decode())
"""
DONE = 'epochfence_agent_calls_total{agent="agent",outcome="done",tool="ship"}'


@pytest.fixture
def host(tmp_path):
    yield Host(tmp_path)
    end_processors(tmp_path / "agent.epochfence")


def frozen_log(host):
    return frozen(processors_of(host.folder / "agent.epochfence")[0])


def test_the_idle_service_is_not_ready_while_its_log_is_away(host):
    host.write(programs_of("guides/monitor.md"))
    port = free_port()

    def status():
        with suppress(httpx.TransportError):
            return client.get("/ready").status_code

    with (
        host.serving("-m", "uvicorn", "service:app", "--host", "127.0.0.1", "--port", str(port)),
        httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=100, trust_env=False) as client,
    ):
        until(lambda: status() == 200, "readiness")
        assert client.post("/orders/1?parcel=lamp").json() == "lamp is on its way"
        assert f"{DONE} 1.0" in client.get("/metrics").text
        with frozen_log(host):
            until(lambda: status() == 503, "the outage")
            assert client.get("/ready").json()["log_age"] > 4
            assert 'epochfence_agent_ready{agent="agent"} 0.0' in client.get("/metrics").text
        until(lambda: status() == 200, "the end of the outage")
    assert host.logged.count("the log is unavailable") == host.logged.count("the log is available again") == 1


def test_the_multiprocess_mode_sums_the_calls_of_all_workers(host):
    host.variables["PROMETHEUS_MULTIPROC_DIR"] = str(host.folder)
    host.run("-c", WORKER, "first")
    scraped = host.run("-c", WORKER, "second").stdout
    assert [line for line in scraped.splitlines() if DONE in line] == [f"{DONE} 2.0"]
    assert "epochfence_agent_ready{" in scraped


def test_an_agent_with_hung_threads_and_no_log_exits_and_the_next_one_undoes_its_calls(host):
    logged = close_hung_agent("async", host.folder, host.variables, lambda: frozen_log(host))
    warning = logged.partition("close_timeout is over")[2]
    assert "running_calls" in warning
    assert to_alias("key/write/undo") in warning
    recover(host.folder, host.variables)


@pytest.mark.parametrize("mode", ["blocking", "atexit", "blocked-loop"])
def test_a_blocking_agent_with_hung_threads_exits(host, mode):
    close_hung_agent(mode, host.folder, host.variables, nullcontext)
