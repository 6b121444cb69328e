"""A key on Kafka: with other arguments, and after it has expired."""

import pytest

from epochfence.agents import Fence, KeyConflictError, fenced, this_call
from epochfence.settings import load_settings
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import until


def test_a_key_merges_no_requests_before_or_after_its_expiry(cluster, prefix, tmp_path):
    requests, undone = [], []

    @fenced(undo=undone.append, key="order")
    def pay(order: int, cents: int) -> int:
        requests.append(this_call().uuid)
        return cents

    def is_refused():
        try:
            pay(7, 100)
        except KeyConflictError:
            return True
        return False

    with Sandbox(cluster, prefix, tmp_path, partitions=1, retention_ms=20_000) as sandbox:
        processor = sandbox.apply().processor()
        processor.start()
        processor.wait_ready()
        settings = load_settings(bootstrap_servers=cluster.bootstrap_servers, topic_prefix=prefix)
        with Fence.start([pay], connection=settings, name=None, tenant=None) as fence:
            pay(7, 100)
            with pytest.raises(KeyConflictError, match="cents"):
                pay(7, 200)
            until(is_refused, "the key has expired", 120)
            assert len(requests) == 1
            fence.free_key_blocking("key/pay/7")
            assert pay(7, 200) == 200
    assert (len(set(requests)), undone) == (2, [])
