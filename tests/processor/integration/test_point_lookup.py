"""Finding a decision by its seq on a real broker, where markers and void decisions move the offsets."""

import asyncio
import math
import random
import threading
from contextlib import asynccontextmanager

import pytest

from epochfence.clients import connect
from epochfence.clients.connections import kafka
from epochfence.clients.ledgers import Ledgers
from epochfence.errors import LogError
from epochfence.log.kafka import input_topics
from epochfence.log.kafka.admin_requests import delete_records
from epochfence.log.kafka.point_lookup import PointLookup
from epochfence.protocol.events import ToolCall
from epochfence.settings import load_settings
from tests.support.contract.ledgers import is_last
from tests.support.logs import builders
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import TIMEOUT_S, until

pytestmark = pytest.mark.rotating(files="operations")


def record_calls(owner, name):
    calls, method = [], getattr(owner, name)
    setattr(owner, name, lambda *arguments: calls.append(arguments) or method(*arguments))
    return calls


def test_each_decision_is_found_in_its_sealed_copy_and_later_searches_need_few_reads(cluster, prefix, tmp_path):
    chance = random.Random(1)

    async def search():
        async with connect(load_settings(bootstrap_servers=sandbox.bootstrap, topic_prefix=prefix)) as connection:
            sealed, points = [], connection._point_lookup
            async for batch in connection.read({}):
                sealed += batch.decisions
                if batch.caught_up:
                    break
            reads = record_calls(points, "_read_batches")
            for found in [sealed[0], sealed[-1], *sealed[-40::4], *chance.sample(sealed, 12)]:
                assert points.fetch_decision(0, found.decision.seq) == found
            with pytest.raises(LogError, match="no decision with seq"):
                points.fetch_decision(0, len(sealed) + 1)
            reads.clear()
            for found in sealed[-30:]:
                assert points.fetch_decision(0, found.decision.seq) == found
            assert len(reads) < 45

    with Sandbox(cluster, prefix, tmp_path, partitions=1, commit_interval_ms=5_000) as sandbox:
        sandbox.apply().send_nothing(sent := 9_000)
        processor = sandbox.torn_processor("early")
        processor.start()
        until(lambda: sandbox.sealed() == sent, "all that was sent is decided")
        assert sum(map(len, sandbox.read("decisions"))) > sent, "some decisions are void"
        for more in (1, 1, 200, 1, 3, 1):
            sandbox.send_nothing(more)
            sent += more
            until(lambda sent=sent: sandbox.sealed() == sent, "all that was sent is decided")
        assert processor.stop() == 0, processor.excerpt()
        asyncio.run(search())


def test_the_calls_of_an_outage_share_their_reads(cluster, prefix, tmp_path):
    calls = [builders.call(call_id=f"order-{number}") for number in range(200)]

    async def search():
        async with connect(load_settings(bootstrap_servers=sandbox.bootstrap, topic_prefix=prefix)) as connection:
            reads = record_calls(connection._point_lookup, "_read_batches")
            assert await asyncio.gather(*(connection.tool_call(0, offset) for offset in range(200))) == calls
            assert len(reads) < 10
            with pytest.raises(LogError, match="is not a ToolCall"):
                await connection.tool_call(0, 200)

    with Sandbox(cluster, prefix, tmp_path, partitions=1) as sandbox:
        sandbox.apply().send_all(calls)
        asyncio.run(search())


def test_ledger_requests_do_not_push_calls_out_of_the_cache(cluster, prefix, tmp_path):
    events = [
        builders.call(call_id=f"~ledger/{offset}", max_epochs=0) if offset % 20 else builders.call(call_id=f"{offset}")
        for offset in range(8_000)
    ]
    offsets = random.Random(1).choices(range(0, len(events), 20), k=400)

    async def search():
        async with connect(load_settings(bootstrap_servers=sandbox.bootstrap, topic_prefix=prefix)) as connection:
            reads = record_calls(connection._point_lookup, "_read_batches")
            calls = await asyncio.gather(*(connection.tool_call(0, offset) for offset in [*offsets, 1]))
            assert calls == [events[offset] for offset in [*offsets, 1]]
            assert len(reads) < 100

    with Sandbox(cluster, prefix, tmp_path, partitions=1) as sandbox:
        sandbox.apply().send_all(events)
        asyncio.run(search())


def test_searches_ask_for_the_bounds_only_when_the_log_has_grown_or_shrunk(cluster, prefix, tmp_path):
    def decide(count):
        total = sandbox.sealed() + count
        sandbox.send_nothing(count)
        until(lambda: sandbox.sealed() == total, "all that was sent is decided")

    async def search():
        async with connect(load_settings(bootstrap_servers=sandbox.bootstrap, topic_prefix=prefix)) as connection:
            points = connection._point_lookup
            requests = record_calls(points, "_fetch_bounds")

            def find(*seqs):
                found = [points.fetch_decision(0, seq) for seq in seqs]
                assert tuple(one.decision.seq for one in found) == seqs
                return found

            find(300, 1, 150)
            assert len(requests) == 1
            decide(300)
            first_kept, _ = find(400, 600)
            assert len(requests) == 2
            delete_records("prune", connection._admin, connection._topic, 0, first_kept.offset)
            find(400, 401, 600)
            with pytest.raises(LogError, match=f"records before offset {first_kept.offset} are gone"):
                find(150)
            find(400)

    with Sandbox(cluster, prefix, tmp_path, partitions=1) as sandbox:
        sandbox.apply().processor().start()
        decide(300)
        asyncio.run(search())


@asynccontextmanager
async def held(monkeypatch, owner, method, query):
    """Keep the query in this method while the block runs."""
    has_begun, may_end = threading.Event(), threading.Event()

    def wait(*_):
        has_begun.set()
        may_end.wait()
        return {}

    monkeypatch.setattr(owner, method, wait)
    task = asyncio.create_task(query)
    try:
        assert await asyncio.to_thread(has_begun.wait, TIMEOUT_S)
        async with asyncio.timeout(TIMEOUT_S):
            yield
    finally:
        may_end.set()
        await task


def test_no_search_waits_for_a_scan_and_no_new_call_for_a_search(cluster, prefix, tmp_path, monkeypatch):
    old_call = builders.call(call_id="old")

    async def search():
        async with connect(load_settings(bootstrap_servers=sandbox.bootstrap, topic_prefix=prefix)) as connection:
            scan = connection._fetch_decisions_before(None, None)
            async with held(monkeypatch, PointLookup, "fetch_earlier_decisions", scan):
                assert await connection.tool_call(0, 0) == old_call
            async with held(monkeypatch, PointLookup, "fetch_decision", connection._fetch_decision(0, 1)):
                assert (await connection.append(builders.call(call_id="new"))).offset == 1

    with Sandbox(cluster, prefix, tmp_path, partitions=1) as sandbox:
        sandbox.apply().send_all([old_call])
        asyncio.run(search())


def test_concurrent_calls_share_a_check_of_acls_that_does_not_wait_for_the_ends(cluster, prefix, tmp_path, monkeypatch):
    checks, is_authorized = [], input_topics.is_authorized
    monkeypatch.setattr(input_topics, "is_authorized", lambda *asked: checks.append(asked) or is_authorized(*asked))
    monkeypatch.setattr(kafka, "_ACL_CACHE_TTL_S", math.inf)

    async def check():
        async with (
            connect(load_settings(bootstrap_servers=sandbox.bootstrap, topic_prefix=prefix)) as connection,
            held(monkeypatch, connection, "_read_last_stable_offsets", connection.committed_ends()),
        ):
            await asyncio.gather(*(connection.require_right_to_write(ToolCall) for _ in range(50)))

    with Sandbox(cluster, prefix, tmp_path, partitions=1) as sandbox:
        sandbox.apply()
        asyncio.run(check())
    assert len(checks) == 1


def test_a_head_from_the_cache_misses_no_entry_around_a_torn_transaction(cluster, prefix, tmp_path):
    async def watch_heads():
        settings = load_settings(bootstrap_servers=sandbox.bootstrap, topic_prefix=prefix)
        async with connect(settings) as connection, connect(settings) as other:
            own, others = (Ledgers(one, "test", answer_timeout_ms=120_000) for one in (connection, other))
            untouched = await own.append("untouched", b"")
            heads = await asyncio.gather(*(own.append(f"chat {number}", b"") for number in range(20)))

            async def overtake(head):
                await others.append(head.name, b"")
                assert not await is_last(connection, head)

            def fill(head):
                return [others.head(f"{head.name}/{number}") for number in range(150)]

            # Each entry is followed by enough requests that the torn transaction has some of the entries.
            requests = [request for head in heads for request in (overtake(head), *fill(head))]
            await asyncio.gather(*requests)
            assert await is_last(connection, untouched)

    with Sandbox(cluster, prefix, tmp_path, partitions=1, commit_interval_ms=5_000) as sandbox:
        processor = sandbox.apply().torn_processor("early")
        processor.start()
        asyncio.run(watch_heads())
        assert processor.stop() == 0, processor.excerpt()
        assert sum(map(len, sandbox.read("decisions"))) > sandbox.sealed(), "some decisions are void"
