"""The three programs of docs/guides/resolving.md, in virtual time, judged by what their provider has received."""

import asyncio
import json
import sys
from contextlib import asynccontextmanager
from importlib import import_module

import httpx
import pytest

from epochfence import NotDone
from epochfence.testing import MemoryCluster, run
from tests.support.processes.hosted_programs import programs_of


@pytest.fixture
def serve(tmp_path, monkeypatch):
    for name, text in programs_of("guides/resolving.md").items():
        (tmp_path / name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PROVIDER_URL", "http://127.0.0.1")
    monkeypatch.setenv("WEBHOOK_SECRET", "right")

    @asynccontextmanager
    async def serve(name, *statuses):
        cluster, references, statuses = MemoryCluster(), [], list(statuses)

        def answer(request):
            references.append(json.loads(request.content)["reference"])
            return httpx.Response(statuses.pop(0))

        monkeypatch.setattr("epochfence.agents.fence.connect", lambda *_: cluster.connect())
        import_module("receipts").provider = httpx.AsyncClient(
            base_url="http://127.0.0.1", transport=httpx.MockTransport(answer)
        )
        program = import_module(name)
        client = httpx.AsyncClient(
            base_url="http://127.0.0.1", transport=httpx.ASGITransport(program.app), headers={"secret": "right"}
        )
        async with program.app.router.lifespan_context(program.app), client:
            yield program, client, references
        assert cluster.prove().holds

    yield serve
    for name in ("receipts", "jobs", "buttons"):
        sys.modules.pop(name, None)


def test_a_receipt_makes_the_mail_a_success(serve):
    async def play():
        async with serve("receipts", 503) as (program, client, references):
            with pytest.raises(NotDone):
                await program.send_invoice(7)
            assert (await client.post(f"/receipts/{references[0]}", headers={"secret": "wrong"})).status_code == 401
            assert (await client.post(f"/receipts/{references[0]}")).status_code == 200
            assert (await program.send_invoice(7), len(references)) == ("delivered", 1)

    run(play())


def test_a_failed_job_is_started_again_once(serve):
    async def play():
        async with serve("jobs", 202, 202) as (program, client, references):
            await program.start_payout(7)
            for _ in range(2):
                assert (await client.post(f"/payouts/{references[0]}?paid=false")).status_code == 200
                assert await program.start_payout(7) == "accepted"
            assert len(set(references)) == len(references) == 2

    run(play())


def test_the_button_sends_once_after_the_landing_window(serve):
    async def play():
        async with serve("buttons", 503, 200) as (program, client, references):
            with pytest.raises(NotDone):
                await program.send_invoice(7)
            (doubt,) = (await client.get("/doubts")).json()
            assert (await client.post("/send-again", params=doubt)).status_code == 409
            await asyncio.sleep(60)
            clicks = await asyncio.gather(*(client.post("/send-again", params=doubt) for _ in range(2)))
            assert ([click.json() for click in clicks], len(references)) == (["queued"] * 2, 2)
            assert (await client.get("/doubts")).json() == []

    run(play())
