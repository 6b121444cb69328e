"""What the manual of OpenAI Agents shows, with the fence and with its defaults."""

from typing import Any

import pytest
from agents import (
    Agent,
    GuardrailFunctionOutput,
    OutputGuardrailTripwireTriggered,
    RunConfig,
    RunContextWrapper,
    Runner,
    RunState,
    SQLiteSession,
    function_tool,
    output_guardrail,
)

from epochfence.agents import Fence, FenceAwayError, fenced
from epochfence.agents.openai_agents import fenced_run, fenced_tool
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster, run
from epochfence.testing.adapter_scenes import Ask, Script
from tests.support.frameworks.conversation import Seats, books, in_a_fence, new_turn
from tests.support.frameworks.on_openai_agents import agent_with, follows


def test_without_a_session_each_request_has_the_lost_call_once() -> None:
    book = Seats().booking()

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        config = fenced_run(fence, "trip-7", **new_turn())
        await Runner.run(agent_with(fence, {"book": book}, Script(books(1))), "please", run_config=config)
        history: Any = []
        for seat in (2, 3):
            script = Script(books(seat))
            said = [*history, {"role": "user", "content": "please"}]
            config = fenced_run(fence, "trip-7", **new_turn())
            ended = Runner.run_streamed(agent_with(fence, {"book": book}, script), said, run_config=config)
            assert [event async for event in ended.stream_events()]
            assert script.answers == [f"seat {one} is yours" for one in range(1, seat + 1)]
            history = ended.to_input_list()


def test_a_filter_of_the_program_gets_the_restored_input() -> None:
    book, script = Seats().booking(), Script(books(1))

    def shouts(data: Any) -> Any:
        items = data.model_data.input
        data.model_data.input = [
            item | {"output": item["output"].upper()} if "output" in item else item for item in items
        ]
        return data.model_data

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        for _ in range(2):
            config = fenced_run(fence, "trip-7", call_model_input_filter=shouts, **new_turn())
            await Runner.run(agent_with(fence, {"book": book}, script), "please", run_config=config)
            assert script.answers == ["SEAT 1 IS YOURS"]


def test_an_agent_that_takes_over_gets_no_call_twice() -> None:
    book, script = Seats().booking(), Script(books(2))

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        first = agent_with(fence, {"book": book}, Script(books(1), Ask("transfer_to_second", {}, "call_over")))
        first.handoffs = [agent_with(fence, {"book": book}, script, "second")]
        await Runner.run(first, "please", run_config=fenced_run(fence, "trip-7", **new_turn()))
        assert script.times_read("is yours") == 2


@pytest.mark.parametrize("given_as", ["a function", "a FunctionTool"])
def test_a_tool_with_a_context_has_only_its_own_arguments_in_the_log(given_as: str) -> None:
    seats, script = Seats(), Script(books(1), books(2, wait=8))

    @fenced(undo=seats.free, timeout=5)
    async def book(context: RunContextWrapper[str], seat: int, wait: float = 0) -> str:
        """Book a seat."""
        return f"{await seats.take(seat, wait, fails=False)}, {context.context}"

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        tool = fenced_tool(book if given_as == "a function" else function_tool(book), fence)
        agent = Agent("clerk", model=follows(script), tools=[tool])
        await Runner.run(agent, "please", context="Ada", run_config=fenced_run(fence, "trip-7", **new_turn()))
        assert script.answers[0] == "seat 1 is yours, Ada"
        assert "is being undone" in script.answers[1]

    assert seats.undone[0].args == {"seat": 2, "wait": 8}


def test_an_argument_that_validation_changes_does_not_pass_an_approval_rule() -> None:
    seats = Seats()
    book = seats.booking()

    async def first_class(context: Any, arguments: dict[str, Any], call_id: str) -> bool:
        return arguments["seat"] == 1

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        model = follows(Script(Ask("book", {"seat": "1", "wait": 0}, "call_1")))
        agent = Agent("clerk", model=model, tools=[fenced_tool(book, fence, needs_approval=first_class)])
        ended = await Runner.run(agent, "please", run_config=fenced_run(fence, "trip-7", **new_turn()))
        assert (len(ended.interruptions), seats.starts) == (1, [])


def test_a_run_ends_if_the_log_is_away_two_sub_agents_below() -> None:
    book = Seats().booking()

    async def scene() -> None:
        cluster = MemoryCluster()
        async with Fence.open([book], connection=cluster.connect(), answer_timeout_ms=5_000, tenant=None) as fence:
            agent, scripts = agent_with(fence, {"book": book}, Script(books(1))), []
            for name in ("middle", "outer"):
                scripts.append(Script(Ask("helper", {"input": "a seat"}, f"call_{name}")))
                agent = Agent(name, model=follows(scripts[-1]), tools=[agent.as_tool("helper", "Another agent.")])
            cluster.stop_processor()
            with pytest.raises(FenceAwayError):
                await Runner.run(agent, "please", run_config=fenced_run(fence, "trip-7", turn="m1"))
            cluster.start_processor()
        assert [script.answers for script in scripts] == [[], []]

    run(scene())


@pytest.mark.parametrize(("conversation", "options"), [("", {}), (7, {}), ("trip-7", {"group_id": "trip-8"})])
def test_a_run_without_one_clear_conversation_is_refused(conversation: Any, options: dict[str, Any]) -> None:
    with pytest.raises(UsageError, match="conversation"):
        fenced_run(None, conversation, **options)  # type: ignore[arg-type]


def test_a_session_that_drops_tool_calls_does_not_get_them_back() -> None:
    book, script = Seats().booking(), Script(books(1))

    class OnlyWords(SQLiteSession):
        async def add_items(self, items: Any) -> None:
            await super().add_items([item for item in items if "role" in item])

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        session = OnlyWords("trip-7")
        for turn, answers in enumerate((["seat 1 is yours"], [], [])):
            config = fenced_run(fence, "trip-7", session=session, turn=turn, after=turn - 1 if turn else None)
            await Runner.run(agent_with(fence, {"book": book}, script), "please", session=session, run_config=config)
            assert script.answers == answers


def test_a_call_of_a_run_that_a_guardrail_has_ended_is_known_to_the_next_run() -> None:
    book, script = Seats().booking(), Script(books(1))

    @output_guardrail
    async def never(context: Any, agent: Any, output: Any) -> GuardrailFunctionOutput:
        return GuardrailFunctionOutput(None, tripwire_triggered=True)

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        session, agent = SQLiteSession("trip-7"), agent_with(fence, {"book": book}, script)
        first, second = (fenced_run(fence, "trip-7", session=session, **new_turn()) for _ in range(2))
        with pytest.raises(OutputGuardrailTripwireTriggered):
            await Runner.run(agent.clone(output_guardrails=[never]), "please", session=session, run_config=first)
        await Runner.run(agent, "please", session=session, run_config=second)
        assert script.answers == ["seat 1 is yours"]


def test_a_sub_agent_in_a_fenced_tool_goes_on_after_an_approval() -> None:
    seats, inner, outer = Seats(), Script(books(1)), Script(Ask("helper", {"input": "a seat"}, "call_helper"))
    book = seats.booking()

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        helper = Agent("helper", model=follows(inner), tools=[fenced_tool(book, fence, needs_approval=True)])
        agent = Agent("chief", model=follows(outer), tools=[fenced_tool(helper.as_tool("helper", "Books."), fence)])
        state = (await Runner.run(agent, "please", run_config=fenced_run(fence, "trip-7", turn="m1"))).to_state()
        state.approve(*state.get_interruptions())
        await Runner.run(agent, state, run_config=fenced_run(fence, "trip-7", turn="m1"))
        assert (seats.starts, inner.answers, outer.times_read("is yours")) == ([1], ["seat 1 is yours"], 0)


def test_an_equal_request_to_the_first_agent_is_no_handoff_back_to_it() -> None:
    seats = Seats()
    book = seats.booking()

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        texts = []
        for seat in (1, 2):
            script = Script(Ask("transfer_to_clerk", {}, f"over_{seat}"), books(seat))
            triage, clerk = agent_with(fence, {}, script, "triage"), agent_with(fence, {"book": book}, script)
            triage.handoffs, clerk.handoffs = [clerk], [triage]
            texts.append({"role": "user", "content": "please"})
            await Runner.run(triage, texts, run_config=fenced_run(fence, "trip-7", turn=seat, after=seat - 1 or None))
            texts.append({"role": "assistant", "content": "done"})
        assert (script.texts, seats.taken) == (["please"] * 2, [1, 2])


@pytest.mark.parametrize("config", [None, RunConfig(group_id="trip-7")])
def test_a_plain_run_config_is_refused_before_any_effect(config: Any) -> None:
    seats = Seats()
    book = seats.booking()

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        with pytest.raises(UsageError, match=r"run_config=fenced_run\(fence, CONVERSATION, turn="):
            await Runner.run(agent_with(fence, {"book": book}, Script(books(1))), "please", run_config=config)

    assert not seats.starts


def test_an_approved_call_of_a_turn_without_an_id_is_not_repeated_under_one() -> None:
    seats = Seats()
    book = seats.booking()

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        agent = Agent("clerk", model=follows(Script(books(1))), tools=[fenced_tool(book, fence, needs_approval=True)])
        card = await Runner.run(agent, "please", run_config=fenced_run(fence, "trip-7", restore="nothing"))
        stored = card.to_state().to_string()
        for options in ({"restore": "nothing"}, new_turn()):
            state = await RunState.from_string(agent, stored)
            state.approve(*state.get_interruptions())
            await Runner.run(agent, state, run_config=fenced_run(fence, "trip-7", **options))

    assert seats.starts == [1]
