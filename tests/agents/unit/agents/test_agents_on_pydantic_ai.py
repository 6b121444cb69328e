"""What the manual of Pydantic AI shows, with the fence and with its defaults."""

import asyncio
import json
from typing import Any

import pytest
from pydantic_ai import (
    Agent,
    BinaryImage,
    DeferredToolRequests,
    FunctionToolset,
    ModelRetry,
    RunContext,
    Tool,
    ToolReturn,
    capture_run_messages,
)
from pydantic_ai.capabilities import ProcessHistory
from pydantic_ai.ui.vercel_ai import VercelAIAdapter

from epochfence.agents import Fence, fenced
from epochfence.agents.pydantic_ai import FenceCapability
from epochfence.errors import UsageError
from epochfence.testing.adapter_scenes import Script
from tests.support.frameworks.conversation import Seats, books, in_a_fence, new_turn
from tests.support.frameworks.on_pydantic_ai import agent_with, follows


def approval(words: str, *seats: int) -> bytes:
    """A browser's request: in each turn the user has approved a call, and the model has used the same id."""
    messages = []
    for seat in seats:
        call = {"type": "tool-book", "toolCallId": "call_0", "input": {"seat": seat}}
        done = {"state": "output-available", "output": f"seat {seat} is yours"}
        approved = {"state": "approval-responded", "approval": {"id": "call_0", "approved": True}}
        messages += [
            {"id": f"m{len(messages)}", "role": "user", "parts": [{"type": "text", "text": words}]},
            {"id": f"a{len(messages)}", "role": "assistant", "parts": [call | done]},
        ]
    messages[-1]["parts"] = [call | approved]
    return json.dumps({"id": "trip-7", "trigger": "submit-message", "messages": messages}).encode()


def test_an_approval_that_a_browser_sends_twice_has_one_effect_and_the_next_approval_has_its_own() -> None:
    seats, script = Seats(), Script()
    book = seats.booking()

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        tools, capabilities = [Tool(book, requires_approval=True)], [FenceCapability(fence)]
        agent = Agent(follows(script), tools=tools, output_type=[str, DeferredToolRequests], capabilities=capabilities)
        for asked in ([1], [1], [1, 1], [1, 1]):
            request = VercelAIAdapter.build_run_input(approval("a seat", *asked))
            events = [
                event.type
                async for event in VercelAIAdapter(agent, request, sdk_version=6).run_stream(
                    metadata={"turn": len(asked)}
                )
            ]
            assert "error" not in events
            assert (seats.taken, script.times_read("is yours")) == (asked, len(asked))


@pytest.mark.parametrize("name", ["air_book", "reserve"])
def test_a_tool_with_a_context_runs_under_the_name_that_a_toolset_gives_it(name: str) -> None:
    seats, script = Seats(), Script(books(0, name), books(1, name))

    @fenced(undo=seats.free, no_effect=ModelRetry)
    async def book(context: RunContext[str], seat: int) -> str:
        """Book a seat."""
        if not seat:
            raise ModelRetry("seats begin with 1")
        return f"{await seats.take(seat, 0, fails=False)}, {context.deps}"

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        toolset = FunctionToolset([book])
        toolsets = [toolset.prefixed("air"), toolset.renamed({"reserve": "book"})]
        agent = Agent(follows(script), deps_type=str, toolsets=toolsets, capabilities=[FenceCapability(fence)])
        for _ in range(2):  # the second run has lost the history
            await agent.run("please", deps="Ada", conversation_id="trip-7", metadata=new_turn())
            assert script.answers[-1] == "seat 1 is yours, Ada"
        await fence.rollback("trip-7")
        assert [undo.args for undo in seats.undone] == [{"seat": 1}]


def test_a_streamed_run_restores_a_lost_call_and_shows_no_late_success() -> None:
    book = Seats().booking()

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        await agent_with(fence, {"book": book}, Script(books(1))).run(
            "please", conversation_id="trip-7", metadata=new_turn()
        )
        script = Script(books(2, wait=8))
        agent = agent_with(fence, {"book": book}, script, instructions="Be brief.")
        async with agent.run_stream_events("please", conversation_id="trip-7", metadata=new_turn()) as stream:
            events = [event async for event in stream]
        assert script.answers[0] == "seat 1 is yours"
        assert "seat 2 is yours" not in str(events)
        assert [message.kind for message in events[-1].result.new_messages()] == ["request", "response"] * 4


def test_a_call_that_the_framework_has_closed_as_interrupted_is_restored() -> None:
    book, script = Seats().booking(), Script(books(1, wait=3))

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        agent = agent_with(fence, {"book": book}, script)
        with capture_run_messages() as messages, pytest.raises(TimeoutError):
            await asyncio.wait_for(agent.run("please", conversation_id="trip-7", metadata=new_turn()), 2)
        await agent.run("are you there?", message_history=messages, metadata=new_turn())
        assert script.answers[-1] == "seat 1 is yours"


def test_a_history_processor_that_trims_causes_no_restoring() -> None:
    book, script = Seats().booking(), Script(books(1), books(2))

    async def newest(messages: list[Any]) -> list[Any]:
        return messages[-1:] if messages[-1].parts[0].part_kind == "user-prompt" else messages[-2:]

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        capabilities = [ProcessHistory(newest), FenceCapability(fence)]
        agent = agent_with(fence, {"book": book}, script, capabilities=capabilities)
        ended = await agent.run("please", conversation_id="trip-7", metadata=new_turn())
        assert script.answers == ["seat 2 is yours"]
        for _ in range(2):
            ended = await agent.run("please", message_history=ended.all_messages(), metadata=new_turn())
            assert script.answers == []


def test_a_restored_answer_has_its_picture() -> None:
    picture = BinaryImage(b"\x89PNG\xff", media_type="image/png")

    @fenced(undo=None, key=None)
    async def book(seat: int) -> ToolReturn:
        """Book a seat."""
        return ToolReturn({"seat": seat}, content=["look", picture], metadata={"row": 3})

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        agent = agent_with(fence, {"book": book}, Script(books(1)))
        runs = [await agent.run("please", conversation_id="trip-7", metadata=new_turn()) for _ in range(2)]
        first, restored = ([part.content for part in ended.all_messages()[2].parts] for ended in runs)
        assert first == [{"seat": 1}, ["look", picture]]
        assert restored == [[{"seat": 1}, "look", picture]], "all of it is in the role of the tool"


def test_sub_agents_that_one_tool_runs_do_not_get_the_calls_of_each_other() -> None:
    seats = Seats()
    book, scripts = seats.booking(), [Script(books(1)) for _ in range(3)]

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        async def three(seat: int) -> None:
            """Let three agents book."""
            first, *others = (agent_with(fence, {"book": book}, script).run("please") for script in scripts)
            await first
            await asyncio.gather(*others)

        await agent_with(fence, {"three": three}, Script(books(1, "three"))).run(
            "please", conversation_id="trip-7", metadata=new_turn()
        )
        assert (seats.taken, [len(script.answers) for script in scripts]) == ([1, 1, 1], [1, 1, 1])


def test_a_call_that_stays_open_for_long_is_restored_at_its_end_and_no_other_call_twice() -> None:
    book = Seats().booking(timeout=900)

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        lost = agent_with(fence, {"book": book}, Script(books(1, wait=600))).run(
            "please", conversation_id="trip-7", metadata=new_turn()
        )
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(lost, 2)
        script = Script(books(2), books(3))
        agent = agent_with(fence, {"book": book}, script)
        ended = await agent.run("please", conversation_id="trip-7", metadata=new_turn())
        await asyncio.sleep(600)
        await agent.run("please", message_history=ended.all_messages(), metadata=new_turn())
        assert script.answers == [f"seat {seat} is yours" for seat in (2, 3, 1)]


@pytest.mark.parametrize("bookmark", ["of another conversation", "/", 7, "0-0/²"])
def test_a_foreign_bookmark_hides_no_lost_call(bookmark: Any) -> None:
    book = Seats().booking()

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        for name in ("trip-7", "trip-8"):
            ended = await agent_with(fence, {"book": book}, Script(books(1))).run(
                "please", conversation_id=name, metadata=new_turn()
            )
        script, copied = Script(), ended.all_messages()[-1]
        if bookmark != "of another conversation":
            copied.metadata = {"epochfence_bookmark": bookmark}
        await agent_with(fence, {}, script).run(
            "please", message_history=[copied], conversation_id="trip-7", metadata=new_turn()
        )
        assert script.times_read("book(seat=1, wait=0) was done") == 1


@pytest.mark.parametrize("conversation_id", [None, "new"])
@pytest.mark.parametrize("is_given_to_run", [False, True])
def test_a_generated_conversation_id_is_refused(conversation_id: Any, is_given_to_run: bool) -> None:
    seats = Seats()
    book = seats.booking()

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        capabilities = [FenceCapability(fence)]
        agent = Agent(follows(Script(books(1))), tools=[book], capabilities=[] if is_given_to_run else capabilities)
        options = {"capabilities": capabilities} if is_given_to_run else {}
        with pytest.raises(UsageError, match="conversation_id=CONVERSATION"):
            await agent.run("please", conversation_id=conversation_id, metadata=new_turn(), **options)

    assert not seats.starts
