"""Runs the examples of ready-made tools in docs/frameworks/ready-made-tools.md, with a mail server and a
model that asks twice.
"""

import ast
import inspect
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from epochfence.agents import Fence, fenced_irreversible
from epochfence.testing import MemoryCluster
from epochfence.testing.adapter_scenes import Ask, Script
from tests.support.markdown import blocks

_DOCS = Path(__file__).parents[3] / "docs"
_PAGES = [_DOCS / "guides/frameworks.md", _DOCS / "guides/restoring.md", *sorted(_DOCS.glob("frameworks/*.md"))]
_TEXT = "".join(page.read_text("utf-8") for page in _PAGES)
_SERVER = """
import sys

try:
    from mcp.server.mcpserver import MCPServer
except ImportError:  # version 1
    from mcp.server.fastmcp import FastMCP as MCPServer

server = MCPServer("mail")

@server.tool()
def send_ticket(order: int) -> str:
    with open(sys.argv[1], "a") as outbox:
        print(order, file=outbox)
    return f"mail for order {order}"

server.run()
"""


def block_after(words: str) -> str:
    return blocks(_TEXT[_TEXT.index(words) :], "python")[0]


async def run_block(words: str, **names: Any) -> dict[str, Any]:
    """Run the code after these words, and return its variables."""
    running = eval(compile(block_after(words), "the manual", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
    if inspect.isawaitable(running):
        await running
    return names


class Page:
    def __init__(self, folder: Path) -> None:
        self.outbox = folder / "outbox"
        self.mail_server = {"command": sys.executable, "args": ["-c", _SERVER, str(self.outbox)]}
        self.script = Script(*(Ask("send_ticket", {"order": 4711}, call) for call in ("call_1", "call_2")))

    async def run(self, framework: str, **names: Any) -> None:
        """`names`: all that the example uses and does not define."""
        source = block_after(f"**{framework}.**")
        in_memory = SimpleNamespace(open=partial(Fence.open, connection=MemoryCluster().connect()))
        code = compile(source, "the manual", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        await eval(code, {"Fence": in_memory, "fenced_irreversible": fenced_irreversible, **names})

    def expect_one_mail(self) -> None:
        assert self.outbox.read_text() == "4711\n"
        assert ["mail for order 4711" in answer for answer in self.script.answers] == [True, True]
