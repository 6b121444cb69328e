"""Seeded conversations without any fault, with and without the fence. Their effects must be equal.

Each chat gets a history in its framework's own form, runs one turn through a real client, and returns the new history.
"""

import json
import random
import re
from contextlib import AsyncExitStack
from copy import deepcopy

from epochfence.agents import Fence, fenced
from epochfence.agents.history.rules import NOTE_HEADER
from epochfence.testing import MemoryCluster, run
from epochfence.testing.adapter_scenes import Ask, Script
from tests.support.providers.clients import real_model
from tests.support.providers.mock import ProviderDownError

_REQUESTS = ["Bring tea.", "Bring tea.", "Bring tea.", "Bring tea and tea.", "Bring cake and tea.", "Bring nothing."]
_SUMMARY = "Summary: the guest has had some things."


class Waiter(Script):
    """Orders each item of the user's newest message, unless an answer after that message says that it is ordered."""

    def __init__(self, provider):
        super().__init__()
        self.provider = provider
        self.fails_at_the_end = False

    def reply(self, answers, texts):
        history = self.provider.requests[-1]
        at = max(at for at, said in enumerate(history) if said.role == "user" and "Bring" in said.text)
        wanted = re.findall("tea|cake", history[at].text.rpartition("Bring")[2].partition(".")[0])
        done = sum("is ordered" in said.text for said in history[at:] if said.role == "tool")
        if wanted[done:]:
            return Ask("order", {"item": wanted[done]}, "")
        if self.fails_at_the_end:
            raise ProviderDownError
        return "Here you are."


# ---- histories ------------------------------------------------------------------------------------------------------


def _texts(chat, requests):
    return [chat.text(*said) for request in requests for said in (("user", request), ("assistant", "Here you are."))]


def _last_turns(stored, count):
    starts = [at for at, item in enumerate(stored) if "Bring" in str(item)]
    return stored[min(starts[-count:], default=0) :]


HISTORIES = {
    "full": lambda chat, stored, requests: stored,
    "texts": lambda chat, stored, requests: _texts(chat, requests),
    "window": lambda chat, stored, requests: _last_turns(stored, 2),
    "window of texts": lambda chat, stored, requests: _texts(chat, requests[-1:]),
    "summary": lambda chat, stored, requests: _texts(chat, [_SUMMARY] * bool(requests[1:]) + requests[-1:]),
    "summary alone": lambda chat, stored, requests: _texts(chat, [_SUMMARY] * bool(requests)),
}


# ---- chats ----------------------------------------------------------------------------------------------------------


class _Unfenced:
    def __init__(self, fence, conversation, messages, tools, **options):
        self.tools = tools

    async def call(self, name, arguments, **ids):
        return await self.tools[name](**(json.loads(arguments) if isinstance(arguments, str) else arguments))

    async def restore(self):
        pass

    end_turn = restore


class _Chat:
    def text(self, role, text):
        return {"role": role, "content": text}


class _Loop(_Chat):
    async def turn(self, fence, order, script, history, request, ids):
        from tests.support.frameworks.on_loop import ToolLoop, run_turn

        messages = [*history, self.text("user", request)]
        await run_turn(fence, "chat", messages, {"order": order}, script, ToolLoop if fence else _Unfenced, **ids)
        return messages


class _LangChain(_Chat):
    async def turn(self, fence, order, script, history, request, ids):
        from tests.support.frameworks.on_langchain import agent_with

        agent = agent_with(fence, {"order": order}, script, **({} if fence else {"middleware": []}))
        state = await agent.ainvoke({"messages": [*history, request]}, {"configurable": {"thread_id": "chat", **ids}})
        return state["messages"]


class _OpenAIAgents(_Chat):
    async def turn(self, fence, order, script, history, request, ids):
        from tests.support.frameworks.on_openai_agents import Agent, Runner, fenced_run, function_tool

        agent = Agent("waiter", model=real_model(script, ["order"]), tools=[function_tool(order)])
        items = [*history, self.text("user", request)]
        return (await Runner.run(agent, items, run_config=fence and fenced_run(fence, "chat", **ids))).to_input_list()


class _PydanticAI:
    def text(self, role, text):
        from pydantic_ai.messages import ModelRequest, ModelResponse, TextPart

        return ModelRequest.user_text_prompt(text) if role == "user" else ModelResponse([TextPart(text)])

    async def turn(self, fence, order, script, history, request, ids):
        from tests.support.frameworks.on_pydantic_ai import agent_with

        agent = agent_with(fence, {"order": order}, script, **({} if fence else {"capabilities": []}))
        return (await agent.run(request, message_history=history, conversation_id="chat", metadata=ids)).all_messages()


class _GoogleADK:
    def text(self, role, text):
        from tests.support.frameworks.on_google_adk import Content, Event, Part

        content = Content(role="user" if role == "user" else "model", parts=[Part(text=text)])
        return Event(author="user" if role == "user" else "clerk", content=content)

    async def turn(self, fence, order, script, history, request, ids):
        from tests.support.frameworks import on_google_adk as adk

        driver = adk.Drives("chat")
        await driver.load(history)
        plugins = [adk.FencePlugin(fence)] if fence else []
        app = adk.App(name="trips", root_agent=adk.agent_with({"order": order}, script), plugins=plugins)
        runner = adk.Runner(app=app, session_service=driver.sessions)
        async for _ in runner.run_async(
            **driver.ids, new_message=self.text("user", request).content, run_config=adk.RunConfig(custom_metadata=ids)
        ):
            pass
        return await driver.save()


CHATS = {
    "loop": _Loop(),
    "langchain": _LangChain(),
    "openai_agents": _OpenAIAgents(),
    "pydantic_ai": _PydanticAI(),
    "google_adk": _GoogleADK(),
}


# ---- conversations --------------------------------------------------------------------------------------------------


def _name_turn(number):
    return {"turn": number, "after": number - 1 if number else None}


async def _orders(chat, provider, history_of, requests, seed, *, is_fenced, failing=()):
    """The orders with their turns. Two replicas share the turns. A `failing` turn fails once, and is retried."""
    chance = random.Random(seed)
    orders = []

    async def order(item: str) -> str:
        """Order an item."""
        orders.append((turn, item))
        return f"{item} is ordered"

    async with AsyncExitStack() as stack:
        fences = [None]
        if is_fenced:
            order = fenced(undo=None, key=None, in_doubt=chance.choice(["undo", "finish"]))(order)
            cluster = MemoryCluster()
            fences = [
                await stack.enter_async_context(Fence.open([order], connection=cluster.connect(), tenant=None))
                for _ in "ab"
            ]
        stored = []
        waiter = Waiter(provider)
        for turn, request in enumerate(requests):
            for waiter.fails_at_the_end in [True] * (turn in failing) + [False]:
                history = history_of(chat, stored, requests[:turn])
                try:
                    stored = await chat.turn(chance.choice(fences), order, waiter, history, request, _name_turn(turn))
                except Exception:
                    if not waiter.fails_at_the_end:
                        raise
    return orders


def compare(framework, provider, history, seed):
    chat = CHATS[framework]
    requests = random.Random(seed).choices(_REQUESTS, k=5)
    unfenced = run(_orders(chat, provider, HISTORIES[history], requests, seed, is_fenced=False))
    assert len(unfenced) == len(re.findall("tea|cake", "".join(requests)))
    assert run(_orders(chat, provider, HISTORIES[history], requests, seed, is_fenced=True)) == unfenced
    if history in ("full", "texts"):
        assert NOTE_HEADER not in str(provider.requests), "the fence has added something"


def retry_among_equal_requests(framework, provider, history):
    """The retry of a failed turn orders nothing, and the next turn orders again, although their inputs may be equal."""
    talk = _orders(
        CHATS[framework], provider, HISTORIES[history], ["Bring tea."] * 4, 0, is_fenced=True, failing=[0, 2]
    )
    assert run(talk) == [(turn, "tea") for turn in range(4)]


def retry_of_unstored_turns(framework, provider, history):
    """Two turns end, but the application loses them. Their retries must order nothing."""
    chat = CHATS[framework]
    waiter = Waiter(provider)
    orders = []

    @fenced(undo=None, key=None)
    async def order(item: str) -> str:
        """Order an item."""
        orders.append(item)
        return f"{item} is ordered"

    async def talk():
        cluster = MemoryCluster()
        stored = []
        for turn, request in enumerate(["Bring nothing.", "Bring cake.", "Bring tea.", "Bring tea.", "Bring tea."]):
            for _ in range(2 if turn in (1, 3) else 1):
                async with Fence.open([order], connection=cluster.connect(), tenant=None) as fence:
                    full = await chat.turn(fence, order, waiter, deepcopy(stored), request, _name_turn(turn))
            if history == "full":
                stored = full
                continue
            reply = re.findall(r"Here you are\. t\d+", str(full))[-1]
            stored += [chat.text("user", request), chat.text("assistant", reply)]
            provider.forget()  # it would refuse a history that has dropped the calls before a reply

    run(talk())
    assert orders == ["cake", "tea", "tea", "tea"], orders
