"""Tenants on Kafka, across a restart."""

import json
from contextvars import ContextVar

import pytest

from epochfence.agents import Fence, fenced_create, this_call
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
