"""A turn in OpenAI Agents, with a session. The user of an interrupted turn says the same again."""

import json
from contextlib import closing
from pathlib import Path

import agents
from agents.testing.model import assistant_message, function_call

from epochfence.agents import Fence
from epochfence.agents.openai_agents import fenced_run, fenced_tool
from tests.chaos.conversations.model import Model

agents.set_tracing_disabled(True)


class _Scripted(agents.Model):
    def __init__(self, model: Model) -> None:
        self._model = model

    async def get_response(self, system_instructions: object, input: list, *_: object, **rest: object) -> object:
        texts = [str(item["output"]) if "output" in item else item["content"] for item in input if _is_read(item)]
        earlier = [json.loads(item["arguments"]) for item in input if "arguments" in item]
        calls = [function_call(one.name, one.arguments, call_id=one.id) for one in self._model.reply(texts, earlier)]
        return agents.ModelResponse(calls or [assistant_message("Done.")], agents.Usage(requests=1), None)

    def stream_response(self, *_: object, **rest: object) -> object:
        raise NotImplementedError


def _is_read(item: dict) -> bool:
    return item.get("role") == "user" or item.get("type") == "function_call_output"


class Clerk:
    def __init__(self, fence: Fence, tools: list, folder: Path, **options: str) -> None:
        self._fence, self._folder, self._options = fence, folder, options
        self._tools = [fenced_tool(one if fence.tool_of(one) else agents.function_tool(one), fence) for one in tools]

    async def turn(self, conversation: str, said: str, model: Model, ids: dict, *, is_retry: bool) -> None:
        agent = agents.Agent("clerk", model=_Scripted(model), tools=self._tools)
        with closing(agents.SQLiteSession(conversation, self._folder / conversation)) as session:
            config = fenced_run(self._fence, conversation, session=session, **ids, **self._options)
            await agents.Runner.run(agent, said, session=session, run_config=config, max_turns=20)
