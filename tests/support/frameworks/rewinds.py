"""Seeded chats with Stop, Edit and Regenerate. A rewind leaves exactly the effects of the kept turns, or refuses."""

import random
from copy import deepcopy
from dataclasses import dataclass
from itertools import count
from types import SimpleNamespace

from epochfence.agents.loop import ToolLoop
from epochfence.errors import UsageError
from epochfence.testing.adapter_scenes import Ask, Script
from tests.support.frameworks.conversation import Seats, in_a_fence
from tests.support.providers.transparency import CHATS

_RESPONSES = count()


class StoppedError(Exception):
    """The user has pressed Stop before the reply."""


class Replies(Script):
    def __init__(self, asks, text):
        super().__init__(*asks)
        self.text = text

    def reply(self, answers, texts):
        reply = super().reply(answers, texts)
        if isinstance(reply, Ask):
            return reply
        if self.text is None:
            raise StoppedError
        return self.text


class Loop:
    text = CHATS["loop"].text

    async def turn(self, fence, book, script, history, request):
        messages = [*history, self.text("user", request)]
        loop = ToolLoop(fence, "chat", messages, {"order": book})
        await loop.restore()
        while isinstance(ask := script.reply([], []), Ask):
            call = {"id": ask.tool_call_id, "function": {"name": ask.tool}}
            messages.append({"role": "assistant", "tool_calls": [call]})
            text = await loop.call(ask.tool, ask.arguments, response_id=f"r{next(_RESPONSES)}", tool_call_id=call["id"])
            messages.append({"role": "tool", "tool_call_id": call["id"], "content": text})
            await loop.restore()
        messages.append(self.text("assistant", ask))
        await loop.end_turn()
        return messages

    async def rewind(self, fence, history):
        await ToolLoop(fence, "chat", history, []).rewind()


class OpenAIAgents(Loop):
    async def turn(self, fence, book, script, history, request):
        from tests.support.frameworks.on_openai_agents import Runner, agent_with, fenced_run

        agent = agent_with(fence, {"order": book}, script)
        items = [*history, self.text("user", request)]
        return (await Runner.run(agent, items, run_config=fenced_run(fence, "chat"))).to_input_list()

    async def rewind(self, fence, history):
        from epochfence.agents.openai_agents import rollback_to

        await rollback_to(fence, "chat", history)


class LangChain(Loop):
    turn = CHATS["langchain"].turn

    async def rewind(self, fence, history):
        from epochfence.agents.langchain import rollback_to

        config = {"configurable": {"thread_id": "chat"}}
        await rollback_to(fence, SimpleNamespace(values={"messages": history}, config=config))


class PydanticAI:
    text = CHATS["pydantic_ai"].text
    turn = CHATS["pydantic_ai"].turn

    async def rewind(self, fence, history):
        from epochfence.agents.pydantic_ai import rollback_to

        await rollback_to(fence, history, conversation_id="chat")


class GoogleADK:
    text = CHATS["google_adk"].text
    turn = CHATS["google_adk"].turn

    async def rewind(self, fence, history):
        from tests.support.frameworks import on_google_adk as adk

        driver = adk.Drives("chat")
        await driver.load([*history, adk.Event(author="user", invocation_id="edited")])
        runner = adk.Runner(app_name="trips", agent=adk.agent_with({}, Script()), session_service=driver.sessions)
        try:
            await adk.rewind(fence, runner, **driver.ids, before_invocation_id="edited")
        except UsageError:
            assert len(await driver.save()) == len(history) + 1, "the session was rewound without its calls"
            raise


IN_THIS_ENVIRONMENT = {
    "loop": Loop(),
    "openai_agents": OpenAIAgents(),
    "langchain": LangChain(),
    "pydantic_ai": PydanticAI(),
}


@dataclass
class StoredTurn:
    request: str
    messages: list
    seats: list


class Application:
    """Draws how it stores and sends its history. The other numbers are probabilities for each turn."""

    def __init__(self, chat, seed):
        self.chat = chat
        self.chance = chance = random.Random(seed)
        self.window = chance.choice([0, 0, 1, 2])
        self.drops_calls = chance.choice([0, 0.5, 1])
        self.rewrites = chance.choice([0, 0, 0.5, 1])
        self.stops = chance.choice([0, 0, 0.3])
        self.repeats_request = chance.choice([0, 0, 0.7])
        self.repeats_reply = chance.choice([0, 0, 1])
        self.edits_reply = chance.choice([0, 0, 1])
        self.reuses_ids = chance.choice([0, 0, 1]) and not isinstance(chat, OpenAIAgents)
        self.numbers = count(1)
        self.turns = []

    @property
    def is_unambiguous(self):
        return not (self.stops or self.repeats_request or self.repeats_reply or self.edits_reply)

    def happens(self, probability):
        return self.chance.random() < probability

    def history(self):
        return deepcopy([message for turn in self.turns[-self.window :] for message in turn.messages])

    async def talk(self, fence, book, request=None):
        number = next(self.numbers)
        request = request or ("Say yes." if self.happens(self.repeats_request) else f"Say {number}.")
        sent = f"It is {number} o'clock. {request}" if self.happens(self.rewrites) else request
        reply = "Done." if self.happens(self.repeats_reply) else f"Reply {number}."
        seats = [next(self.numbers) for _ in range(self.chance.choice([0, 1, 1, 2]))]
        asks = [Ask("order", {"seat": seat}, f"c{at if self.reuses_ids else seat}") for at, seat in enumerate(seats)]
        script = Replies(asks, None if self.happens(self.stops) else reply)
        try:
            whole = await self.chat.turn(fence, book, script, self.history(), sent)
        except StoppedError:
            said = [self.chat.text("assistant", "Stopped.")]
        else:
            said = whole[max(at for at, message in enumerate(whole) if request in str(message)) + 1 :]
            if self.happens(self.drops_calls):
                said = [self.chat.text("assistant", reply)]
            if self.happens(self.edits_reply):
                said[-1] = self.chat.text("assistant", f"{reply} [1]")
        self.turns.append(StoredTurn(request, [self.chat.text("user", request), *said], seats))


def play(chat, seed):
    app = Application(chat, seed)
    seats = Seats()
    book = seats.booking()

    @in_a_fence(book)
    async def _(fence):
        for _ in range(3):
            for _ in range(app.chance.randint(1, 3)):
                await app.talk(fence, book)
            cut = max(len(app.turns) - app.chance.choice([1, 1, 2]), 0)
            request = app.chance.choice([None, app.turns[cut].request])  # Edit or Regenerate
            del app.turns[cut:]
            history = app.history()
            if request and history:
                history.append(chat.text("user", request))
            before = seats.taken
            try:
                await chat.rewind(fence, history)
            except UsageError:
                assert seats.taken == before
                assert not app.is_unambiguous, "refused"
                return
            kept = [seat for turn in app.turns for seat in turn.seats]
            assert seats.taken == kept, f"{seats.taken} are left of {before}, and the user has kept {kept}"
            await app.talk(fence, book, request)
