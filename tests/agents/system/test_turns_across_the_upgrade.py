"""A turn without ids is open when 0.9.0 dies. This tree gets the resent message with ids, and books nothing again."""

import subprocess
import sys

import pytest

from tests.releases.earlier_version import VERSION_0_9_0, environment_of, unpack_commit
from tests.support.frameworks import python_with_google_adk, require
from tests.support.logs.file_log import end_processors
from tests.support.processes.verbs import ROOT, environment

pytestmark = pytest.mark.rotating(files="programs on a file")

PROGRAM = """
import asyncio, json, os, sys, uuid
from pathlib import Path
from epochfence.agents import Fence, fenced_create, this_call
from epochfence.agents.loop import ToolLoop
from tests.support.frameworks import neutral_chats
from tests.support.frameworks.neutral_chats import Said

ASKS, DONE, HELLO = Said("user", "A seat, please"), Said("assistant", "Done."), Said("user", "Hello")
CALL = Said("call", '{"seat": 12}', "first")
TAXI, DINNER = (ASKS._replace(extra=f"https://example.com/{name}.png") for name in ("taxi", "dinner"))

@fenced_create(undo=lambda undo: Path(undo.uuid + ".seat").unlink(missing_ok=True), timeout=60)
async def book(seat: int) -> str:
    '''Book a seat.'''
    Path(this_call().uuid + ".seat").write_text(str(seat))
    return f"seat {seat} is yours"

async def send(history, *, dies=False, books=True, **ids):
    def model(request):
        if books and request[-1].role != "answer":
            return CALL._replace(extra=uuid.uuid4().hex if ids else CALL.extra)
        if dies:
            os._exit(0)
        return DONE

    await chat.turn(fence, book, model, history, ids)

async def resume(**ids):
    items = [{"role": "user", "content": ASKS.text}]
    await ToolLoop(fence, "chat", items, [book], **ids).call("book", CALL.text, response_id="r", tool_call_id="a")

async def main():
    global chat, fence
    chat = getattr(neutral_chats, sys.argv[1])()
    async with Fence.open([book], connection="file:log.epochfence") as fence:
        for statement in sys.argv[2:]:
            await eval(statement)
            print(len(list(Path().glob("*.seat"))), flush=True)

asyncio.run(main())
"""
FRAMEWORKS = {"Loop": "loop", "LangChain": "langchain", "PydanticAI": "pydantic_ai", "OpenAIAgents": "openai_agents"}


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    return environment_of(unpack_commit(VERSION_0_9_0, tmp_path_factory.mktemp("old")))


def play(folder, old, chat, before, after):
    """Run statements on 0.9.0 and then on this tree. Return the number of seats after each of the latter."""
    python = python_with_google_adk() if chat == "GoogleADK" else sys.executable
    try:
        for variables, statements in ((old, before), (environment(), after)):
            command = [python, "-c", f"import sys; sys.path.append({str(ROOT)!r})\n{PROGRAM}", chat, *statements]
            ran = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, timeout=200)
            assert ran.returncode == 0, ran.stderr
    finally:
        end_processors(folder / "log.epochfence")
    return list(map(int, ran.stdout.split()))


@pytest.mark.parametrize("chat", [*FRAMEWORKS, "GoogleADK"])
def test_an_open_turn_ends_with_one_effect(tmp_path, old, chat):
    require(FRAMEWORKS.get(chat, "loop"))
    before = ["send([HELLO], books=False)", "send([HELLO, DONE, ASKS], dies=True)"]
    after = [
        "send([HELLO, DONE, ASKS], turn='m2', after='m1')",
        "send([HELLO, DONE, ASKS], turn='m2', after='m1')",
        "send([HELLO, DONE, ASKS, DONE, ASKS], turn='m3', after='m2')",
        "fence.rollback(chat.conversation, after_turn='m2')",
        "fence.rollback(chat.conversation, after_turn='m1')",
    ]
    assert play(tmp_path, old, chat, before, after) == [1, 1, 2, 1, 0]


DIES = ["send([ASKS], dies=True)"]
CASES = {
    "the first turn, without after": (DIES, ["send([ASKS], turn=1)", "send([ASKS], turn=2)"], [1, 2]),
    "the message was stored": (DIES, ["send([ASKS, ASKS], turn=1, after=None)"], [1]),
    "the call was stored": (
        DIES,
        ["send([ASKS, CALL, Said('answer', 'seat 12 is yours', 'first'), ASKS], turn=1)"],
        [1],
    ),
    "the first reply was not stored": (["send([ASKS])"], ["send([ASKS], turn=1, after=None)"], [1]),
    "a later reply was not stored": (
        ["send([HELLO, DONE, ASKS])"],
        ["send([HELLO, DONE, ASKS], turn=2, after=1)"],
        [1],
    ),
    "the call is made again": (["resume()"], ["resume(turn=1, after=None)"], [1]),
    "another request": (DIES, ["send([HELLO], turn=1, after=None)"], [2]),
    "another photo": (["send([TAXI], dies=True)"], ["send([DINNER], turn=1, after=None)"], [2]),
    "an equal request after a stored turn": (["send([ASKS])"], ["send([ASKS, DONE, ASKS], turn=2, after=1)"], [2]),
    "an equal request without a history": (["send([ASKS])"], ["send([ASKS], turn=2, after=1)"], [2]),
    "an equal request in a window": (
        ["send([ASKS])", "send([ASKS, DONE, ASKS])"],
        ["send([ASKS, DONE, ASKS], turn=3, after=2)"],
        [3],
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_only_the_resent_message_takes_the_calls_over(tmp_path, old, case):
    before, after, seats = CASES[case]
    assert play(tmp_path, old, "Loop", before, after) == seats
