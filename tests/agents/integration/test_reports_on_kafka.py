"""`fence.resolve` on Kafka: one replica makes the calls, and another gets the receipts."""

import asyncio
from contextvars import ContextVar

import pytest

from epochfence.agents import (
    ContradictionError,
    Fence,
    NotDone,
    TooEarlyError,
    UnknownCallError,
    fenced_irreversible,
    this_call,
)
from epochfence.clients import connect
from epochfence.clients.operator import Operator
from epochfence.settings import load_settings
from tests.support.servers.sandbox import Sandbox

TENANT = ContextVar("tenant", default="acme")


async def once_it_has_landed(report):
    while True:
        try:
            return await report()
        except TooEarlyError as error:
            await asyncio.sleep(error.retry_after)


async def play(settings):
    sent = []

    def replica():
        @fenced_irreversible(key="order", timeout=5, settle=0)
        async def send(order: int) -> str:
            is_first = order not in [number for number, _ in sent]
            sent.append((order, this_call().uuid))
            if is_first:
                raise ConnectionResetError
            return "queued"

        return send, Fence.open([send], connection=settings, name="shop", tenant=TENANT.get)

    (send, sending), (_, receiving) = replica(), replica()
    async with sending, receiving as webhooks, connect(settings) as connection:
        assert await webhooks.in_doubt() == []
        for order in (1, 2, 3):
            with pytest.raises(NotDone):
                await send(order)
        uuids = dict(sent)
        doubts = await webhooks.in_doubt()
        assert [doubt.uuid for doubt in doubts] == list(uuids.values())

        token = TENANT.set("birch")
        with pytest.raises(UnknownCallError):
            await webhooks.resolve(uuids[1], happened=True, by="receipt")
        TENANT.reset(token)

        await webhooks.resolve(uuids[1], happened=True, result="delivered", by="receipt")
        with pytest.raises(ContradictionError):
            await webhooks.resolve(uuids[1], happened=False, by="the customer")
        await once_it_has_landed(lambda: webhooks.resolve(uuids[2], happened=False, by="the customer"))
        await once_it_has_landed(lambda: Operator(connection, "ada").no_effect(doubts[2].call_id))

        assert [await send(order) for order in (1, 2, 3)] == ["delivered", "queued", "queued"]
        assert [order for order, _ in sent] == [1, 2, 3, 2, 3]
        assert await webhooks.in_doubt() == []


def test_another_replica_and_an_operator_end_the_doubts(cluster, prefix, tmp_path):
    with Sandbox(cluster, prefix, tmp_path, partitions=2) as sandbox:
        processor = sandbox.apply().processor()
        processor.start()
        processor.wait_ready()
        asyncio.run(play(load_settings(bootstrap_servers=cluster.bootstrap_servers, topic_prefix=prefix)))
