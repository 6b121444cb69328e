"""The examples of ready-made tools in docs/frameworks/ready-made-tools.md.

Those of LangChain and ADK run in the environment of ADK.
"""

import asyncio
import json

import pytest

from epochfence.testing.adapter_scenes import Ask
from tests.support.frameworks import require
from tests.support.frameworks.ready_made_page import Page


@pytest.fixture
def page(tmp_path):
    return Page(tmp_path)


def test_the_example_for_pydantic_ai(page):
    require("pydantic_ai")
    from fastmcp import Client
    from fastmcp.client.transports import StdioTransport
    from pydantic_ai import Agent
    from pydantic_ai.mcp import MCPToolset

    from epochfence.agents.pydantic_ai import FenceCapability
    from tests.support.frameworks.on_pydantic_ai import follows

    client = Client(StdioTransport(**page.mail_server, keep_alive=False))
    names = {"Agent": Agent, "MCPToolset": MCPToolset, "FenceCapability": FenceCapability}
    asyncio.run(page.run("Pydantic AI", client=client, model=follows(page.script), **names))
    page.expect_one_mail()


def test_the_example_for_openai_agents(page):
    require("openai_agents")
    from agents import Agent, Runner
    from agents.mcp import MCPServerStdio, MCPUtil

    from epochfence.agents.openai_agents import fenced_run
    from tests.support.frameworks.on_openai_agents import follows

    async def scene():
        names = {"Agent": Agent, "Runner": Runner, "MCPUtil": MCPUtil, "fenced_run": fenced_run}
        async with MCPServerStdio(page.mail_server, client_session_timeout_seconds=120) as server:
            await page.run("OpenAI Agents", server=server, model=follows(page.script), **names)

    asyncio.run(scene())
    page.expect_one_mail()


def test_the_example_for_fastmcp(page):
    require("fastmcp")
    import fastmcp
    import httpx2

    from epochfence.agents.fastmcp import FenceMiddleware

    def send_ticket(request):
        order = json.loads(request.content)["order"]
        with page.outbox.open("a") as outbox:
            print(order, file=outbox)
        return httpx2.Response(200, json={"text": f"mail for order {order}"})

    class ServesOneClient(fastmcp.FastMCP):
        async def run_async(self):
            answers = []
            async with fastmcp.Client(self) as client:
                while isinstance(ask := page.script.reply(answers, []), Ask):
                    answers.append((await client.call_tool(ask.tool, ask.arguments)).content[0].text)

    schema = {"type": "object", "properties": {"order": {"type": "integer"}}}
    body = {"content": {"application/json": {"schema": schema}}}
    post = {"operationId": "send_ticket", "requestBody": body, "responses": {"200": {"description": "sent"}}}
    spec = {"openapi": "3.0.0", "info": {"title": "mail", "version": "1"}, "paths": {"/tickets": {"post": post}}}
    client = httpx2.AsyncClient(base_url="http://127.0.0.1", transport=httpx2.MockTransport(send_ticket))
    asyncio.run(page.run("FastMCP", spec=spec, client=client, FastMCP=ServesOneClient, FenceMiddleware=FenceMiddleware))
    page.expect_one_mail()
