"""Tenants on Kafka, across a restart."""

import json
from contextvars import ContextVar

import pytest

from epochfence.agents import Fence, fenced_create, fenced_idempotent, this_call
from epochfence.errors import UsageError
from epochfence.settings import load_settings
from tests.support.processes.verbs import run_verb
from tests.support.servers.sandbox import Sandbox

customer = ContextVar("customer")


def test_two_tenants_never_meet(cluster, prefix, tmp_path):
    seats = {}

    @fenced_create(undo=lambda undo: seats.pop((undo.tenant, undo.uuid), None), key="seat")
    def book(seat: int) -> str:
        seats[this_call().tenant, this_call().uuid] = seat
        return f"booked for {this_call().tenant}"

    with Sandbox(cluster, prefix, tmp_path, partitions=2) as sandbox:
        processor = sandbox.apply().processor()
        processor.start()
        processor.wait_ready()
        settings = load_settings(bootstrap_servers=cluster.bootstrap_servers, topic_prefix=prefix)
        with Fence.start([book], connection=settings, name="shop", tenant=customer.get) as fence:
            assert not fence._bridge.runtime.tenants.has_renamed_calls
            for tenant in ("acme", "birch"):
                customer.set(tenant)
                with fence.step(f"chat of {tenant}", step=1, tool_call_id="a"):
                    assert book(12) == f"booked for {tenant}"
        with pytest.raises(UsageError, match="has tenants in the log"):
            Fence.start([book], connection=settings, name="shop", tenant=None)
        with Fence.start([book], connection=settings, name="shop", tenant=customer.get) as fence:
            with pytest.raises(UsageError, match="another tenant"):
                fence.rollback_blocking("chat of acme")
            fence.rollback_blocking("chat of birch")
        assert [tenant for tenant, _ in seats] == ["acme"]

        log = ["--bootstrap-servers", cluster.bootstrap_servers, "--prefix", prefix]
        found = run_verb("audit", "find", "--tenant", "birch", "--tool", "book", "--json", *log)
        assert json.loads(found.stdout)["outcome"] == "undone"


def test_a_running_fence_learns_that_its_agent_has_tenants(cluster, prefix, tmp_path):
    payers = []

    def make_pay():
        @fenced_idempotent(key="order")
        def pay(order: int) -> None:
            payers.append(this_call().tenant)

        return pay

    with Sandbox(cluster, prefix, tmp_path, partitions=2) as sandbox:
        processor = sandbox.apply().processor()
        processor.start()
        processor.wait_ready()
        settings = load_settings(bootstrap_servers=cluster.bootstrap_servers, topic_prefix=prefix)
        old_pay, pay = make_pay(), make_pay()
        with Fence.start([old_pay], connection=settings, name="shop", tenant=None) as old:
            old_pay(1)
            with Fence.start([pay], connection=settings, name="shop", tenant=customer.get):
                customer.set("acme")
                pay(7)
            old._bridge.run_blocking(old._bridge.runtime.recovery.wait_until_current, "the test")
            with pytest.raises(UsageError, match="has tenants in the log"):
                old_pay(7)
        assert payers == [None, "acme"]
