"""Conversations and keys that released versions have written."""

import subprocess
import sys

import pytest

from tests.releases.earlier_version import VERSION_0_3_0, environment_of, unpack_commit
from tests.support.logs.file_log import address, end_processors
from tests.support.processes.verbs import environment

TOOLS = """
from epochfence.agents import Fence, fenced
from epochfence.agents.adapter import CallIdentity, ModelCall

ONE_CUSTOMER = {"tenant": None} if hasattr(Fence, "free_key") else {}  # earlier releases have no tenants

@fenced(undo=None, key=None)
def book(seat: int) -> str:
    return f"seat {seat}"

@fenced(undo=None, key=lambda args: (args["order"], args.get("item")))
def refund(order: int, **options) -> str:
    return VERSION

with Fence.start([book, refund], **ONE_CUSTOMER) as fence:
"""
OLD = """
    VERSION = "old"
    refund(7, item="shipping")
    with fence.step("chat", step=1, tool_call_id="a"):
        book(1)
    call = ModelCall(lambda: CallIdentity("chat", "2", "b"), "book", "b", {"seat": 2}, tool=fence.tool_of(book))
    fence.around_blocking(call, lambda: book(2))
"""
NEW = """
    from epochfence.agents.loop import ToolLoop
    VERSION = "new"
    assert refund(7, item="shipping") == "old"
    assert fence.missed_blocking("chat").text == ""
    messages = [{"role": "user", "content": "hello"}]
    loop = ToolLoop(fence, "chat", messages, [book], turn="m1", after=None)
    loop.restore_blocking()
    assert [message["content"] for message in messages if message["role"] == "tool"] == ["seat 2"]
    assert messages[-1]["role"] == "user"
    loop.end_turn_blocking()
    texts = [{"role": role, "content": "hello"} for role in ("user", "assistant", "user")]
    ToolLoop(fence, "chat", texts, [book], turn="m2", after="m1").restore_blocking()
    assert len(texts) == 3
"""


@pytest.mark.parametrize("release", [VERSION_0_3_0, "fecc13e"])
def test_old_keys_hold_and_old_calls_are_restored_once_as_earlier_calls(release, tmp_path):
    for program, variables in ((OLD, environment_of(unpack_commit(release, tmp_path / "old"))), (NEW, environment())):
        variables["EPOCHFENCE_LOG"] = address(tmp_path)
        try:
            subprocess.run(
                [sys.executable, "-c", TOOLS + program], cwd=tmp_path, env=variables, check=True, timeout=120
            )
        finally:
            end_processors(tmp_path / "agent.epochfence")
