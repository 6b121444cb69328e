"""The hand-written loops of docs/frameworks/tool-loop.md and of the examples, and one on the Responses API.

Use `through`.
"""

import copy
from pathlib import Path

from epochfence.agents.loop import ToolLoop
from tests.support.frameworks.conversation import StreamingDriver
from tests.support.frameworks.ready_made_page import block_after
from tests.support.providers.clients import real_model

PROGRAMS = {
    "openai": block_after("# A hand-written loop"),
    "anthropic": (Path(__file__).parents[3] / "examples/agents/anthropic_loop.py").read_text("utf-8"),
}
_APIS = {"anthropic": "anthropic", "openai responses": "responses"}


async def run_turn(fence, conversation, messages, tools, script, loop_class=ToolLoop, **ids):
    """Run the published `run_turn` with other tools."""
    name, client = real_model(script, tools)
    loop = loop_class(fence, conversation, messages, tools, api=_APIS.get(name, "chat.completions"), **ids)
    if name == "openai responses":
        reply = await _on_responses(client, loop, messages, [{"type": "function", "name": tool} for tool in tools])
    else:
        program = {"__name__": "program"}
        exec(PROGRAMS.get(name, PROGRAMS["openai"]), program)
        program["SCHEMAS"] = [{"name": tool} if name == "anthropic" else {"function": {"name": tool}} for tool in tools]
        reply = await program["run_turn"](client, loop, messages)
    await loop.end_turn()
    return reply


async def _on_responses(client, loop, items, schemas):
    """This loop appends the SDK's own objects."""
    while True:
        await loop.restore()
        response = await client.responses.create(model="gpt-5", input=items, tools=schemas)
        items += response.output
        calls = [item for item in response.output if item.type == "function_call"]
        if not calls:
            return response.output_text
        for call in calls:
            text = await loop.call(call.name, call.arguments, response_id=response.id, tool_call_id=call.call_id)
            items.append({"type": "function_call_output", "call_id": call.call_id, "output": text})


class Drives(StreamingDriver):
    def __init__(self, conversation):
        super().__init__(conversation)
        self.messages = []

    async def turn(self, fence, tools, script):
        self.api = _APIS.get(real_model(script, tools)[0], "chat.completions")
        self.messages.append({"role": "user", "content": self.says})
        await run_turn(fence, self.conversation, self.messages, tools, script, **self.begin_turn())

    def sub_agent(self, fence, tools, script):
        async def helper(request: str) -> str:
            return await run_turn(fence, "helper", [{"role": "user", "content": request}], tools, script)

        return helper

    async def save(self):
        return self.remember(copy.deepcopy(self.messages))

    async def load(self, saved):
        self.go_back_to(saved)
        self.messages = copy.deepcopy(saved)

    async def trim(self):
        self.messages = [{"role": "user", "content": self.says}, {"role": "assistant", "content": "done"}]
