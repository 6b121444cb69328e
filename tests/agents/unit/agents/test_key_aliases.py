"""A key's values stay out of alerts and log lines, and the alias that stands for its call finds that call."""

import asyncio
import logging

import pytest

from epochfence.agents import Fence, NotDone, fenced, fenced_irreversible
from epochfence.audit.aliases import expand_alias
from epochfence.clients.alert_receivers import encode_alert_json
from epochfence.operations.call_names import find_call_id
from epochfence.testing import MemoryCluster, run
from epochfence.text.key_masking import is_alias, mask_keys, to_alias

ADDRESS = "kim@shop.example"


@pytest.mark.parametrize(
    "call_id",
    [
        f"key/mail/{ADDRESS}",
        f"key/~tenant/acme/mail/{ADDRESS}",
        f"undo/key/mail/{ADDRESS}",
        f"key/again/key%2Fmail%2F{ADDRESS}/1",
        f"step/step%2Fkey%252Fmail%252F{ADDRESS}%2F1%2Finside%2F0/1/inside/0",
    ],
)
def test_an_id_with_a_key_gets_an_alias(call_id):
    alias = to_alias(call_id)
    assert is_alias(alias)
    assert to_alias(alias) == alias
    assert (
        mask_keys(f"no decision about call '{call_id}'. See {call_id}.")
        == f"no decision about call '{alias}'. See {alias}."
    )


@pytest.mark.parametrize(
    "text", ["step/chat/1/a/0", "key/again/step%2Fchat%2F1%2Fa%2F0/1", "/etc/key/ca.pem", f"key/mail/~{'0' * 32}"]
)
def test_other_ids_and_paths_stay(text):
    assert mask_keys(text) == text


def test_nothing_that_leaves_the_log_has_the_key(caplog):
    alerts = []

    @fenced(key=None, undo=None, timeout=5, settle=1)
    async def notify() -> None:
        raise ConnectionResetError

    @fenced_irreversible(key="to", timeout=20, settle=1)
    async def mail(to: str) -> None:
        await notify()

    async def alert(story):
        alerts.append(story)

    async def scene():
        cluster = MemoryCluster()
        async with cluster.connect() as connection:
            async with Fence.open([mail, notify], connection=connection, tenant=None, on_attention=alert):
                with pytest.raises(NotDone):
                    await mail(ADDRESS)
                await asyncio.sleep(600)
            for story in alerts:
                alias = to_alias(story.call_id)
                assert alias in str(story)
                assert await find_call_id(connection, alias) == expand_alias(cluster, alias) == story.call_id

    with caplog.at_level(logging.DEBUG, "epochfence"):
        run(scene())
    assert {story.tool for story in alerts} == {"mail", "notify"}
    assert ADDRESS not in caplog.text + "".join(f"{story}{encode_alert_json(story)}" for story in alerts)
