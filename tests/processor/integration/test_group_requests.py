"""Requests to a group coordinator that is slow or has moved. librdkafka can crash then, so each runs in a process."""

import subprocess
import sys

import pytest

from tests.chaos.harness import proxied_cluster
from tests.chaos.proxy import FIND_COORDINATOR, OFFSET_FETCH, Fault, Trap
from tests.support.processes.verbs import run_verb

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="workers")]


@pytest.fixture(scope="module")
def proxied_broker(tmp_path_factory):
    with proxied_cluster(tmp_path_factory.mktemp("one"), nodes=(1,)) as (_, proxy):
        assert run_verb("topics", "apply", "--bootstrap-servers", proxy.bootstrap_servers).returncode == 0
        yield proxy


@pytest.fixture
def proxy(proxied_broker):
    yield proxied_broker
    proxied_broker.calm()


def test_the_wait_for_a_new_broker_survives_a_coordinator_that_is_found_late(proxy):
    trap = proxy.set_trap(Trap(FIND_COORDINATOR, Fault.ANSWER_HELD, seconds=3, times=100))
    program = f"""
from epochfence.broker.readiness import wait_until_ready
wait_until_ready({proxy.bootstrap_servers!r}, 120, lambda: None)
"""
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    assert trap.sprung


def test_doctor_reports_a_coordinator_that_is_found_too_late(proxy):
    proxy.set_trap(Trap(FIND_COORDINATOR, Fault.ANSWER_HELD, seconds=6, times=100))
    ran = run_verb("doctor", "--bootstrap-servers", proxy.bootstrap_servers)
    assert ran.returncode == 1, ran.stderr
    assert "no coordinator for groups" in " ".join(ran.stdout.decode().split())


@pytest.mark.parametrize(("command", "code"), [(["doctor"], 1), (["repair"], 0)])
def test_the_offsets_of_the_group_are_read_while_its_coordinator_moves(proxy, command, code):
    trap = proxy.set_trap(Trap(OFFSET_FETCH, Fault.NOT_COORDINATOR))
    ran = run_verb(*command, "--bootstrap-servers", proxy.bootstrap_servers)
    assert ran.returncode == code, ran.stderr
    assert trap.sprung
