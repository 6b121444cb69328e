"""This version recognizes a release's call whose argument has a secret and a generated id inside."""

import subprocess
import sys

import pytest

from tests.support.logs.file_log import end_processors
from tests.support.processes.verbs import environment
from tests.support.releases.earlier_version import VERSION_0_6_0, VERSION_0_7_0, environment_of, unpack_commit

PROGRAM = """
import asyncio
from uuid import UUID, uuid4
from pydantic import BaseModel, Field, SecretStr
from epochfence.agents import Fence, fenced
from epochfence.agents.loop import ToolLoop

class Order(BaseModel):
    item: str
    card: SecretStr
    id: UUID = Field(default_factory=uuid4)

def create_tool(name, key):
    @fenced(name=name, undo=None, key=key)
    def pay(table: int, order: Order) -> str:
        with open("payments", "a") as payments:
            print(name, file=payments)
        return str(order.id)
    return pay

async def main():
    tools = {"plain": create_tool("plain", None), "keyed": create_tool("keyed", lambda args: args["table"])}
    async with Fence.open(list(tools.values()), connection="file:log.epochfence") as fence:
        loop = ToolLoop(fence, "chat", [{"role": "user", "content": "Please"}], tools)
        arguments = {"table": 7, "order": {"item": "tea", "card": "4242424242424242"}}
        for name in tools:
            print(await loop.call(name, arguments, response_id="first", tool_call_id=name))

asyncio.run(main())
"""


@pytest.mark.parametrize("release", [VERSION_0_6_0, VERSION_0_7_0])
def test_a_retry_after_an_upgrade_gets_the_first_result(tmp_path, release):
    def run(variables):
        command = [sys.executable, "-c", PROGRAM]
        ran = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=140)
        assert ran.returncode == 0, ran.stderr
        return ran.stdout

    versions = [environment_of(unpack_commit(release, tmp_path / "old")), environment()]
    try:
        first, retried = map(run, versions)
    finally:
        end_processors(tmp_path / "log.epochfence")

    assert retried == first
    assert (tmp_path / "payments").read_text().split() == ["plain", "keyed"]
