"""Returned errors and resends, as a model meets them through each real framework."""

import asyncio
from importlib import import_module

import pytest

from epochfence.agents import fenced, is_error_result, this_call
from epochfence.testing.adapter_scenes import Ask, Script
from tests.support.frameworks import FRAMEWORKS, require
from tests.support.logs.shop import scene


async def ask(shop, framework, tool, times):
    """Return what the model reads if it makes one call in each of several replies."""
    require(framework)
    driver = import_module(f"tests.support.frameworks.on_{framework}").Drives("chat")
    script = Script(*(Ask("mail", {"to": "ann"}, f"call_{number}") for number in range(times)))
    await driver.turn(await shop.open(tool), {"mail": tool}, script)
    await asyncio.sleep(100)
    return script.answers


@pytest.mark.parametrize("key", [None, "to"])
@pytest.mark.parametrize("framework", FRAMEWORKS)
@scene
async def test_a_model_reads_a_returned_error_and_resends_after_its_check(shop, framework, key):
    results = ["sent twice", "sent once", "Error: the relay is restarting"]

    @fenced(undo=None, in_doubt="finish", failed=is_error_result, allow_resend=True, key=key, timeout=5)
    async def send(to: str) -> str:
        """Send a mail."""
        return results.pop()

    first, second, third = await ask(shop, framework, send, times=3)
    assert "the relay is restarting" in first
    assert "Check now" in second
    assert "sent once" in third


def build_flagged_error(framework, text):
    if framework == "langchain":
        return import_module("langchain_core.messages").ToolMessage(text, tool_call_id="call_0", status="error")
    if framework == "fastmcp":
        return import_module("fastmcp.tools").ToolResult(text, is_error=True)
    types = import_module("mcp.types")
    return types.CallToolResult(content=[types.TextContent(type="text", text=text)], is_error=True)


@pytest.mark.parametrize("framework", ["langchain", "fastmcp", "mcp"])
@scene
async def test_an_error_with_the_frameworks_flag_keeps_its_reason_and_its_late_write_is_undone(shop, framework):
    outbox = set()

    @fenced(undo=lambda undo: outbox.discard(undo.uuid))
    async def mail(to: str):
        """Send a mail."""
        asyncio.get_running_loop().call_later(5, outbox.add, this_call().uuid)
        return build_flagged_error(framework, "the relay is restarting")

    (answer,) = await ask(shop, framework, mail, times=1)
    assert "the relay is restarting" in answer
    assert "You may retry" in answer
    assert not outbox
