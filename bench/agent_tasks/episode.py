"""One task as a conversation in the format of Chat Completions. A model or a player supplies the assistant's part."""

import asyncio
import json
import time

from bench.agent_tasks.arms.session import OpenSession
from bench.agent_tasks.backend import Backend
from bench.agent_tasks.judge import judge
from bench.agent_tasks.task import Json, Task, list_functions

MAX_TOOL_CALLS = 30
_LOOK_MARGIN_S = 1
_SYSTEM_PROMPTS = {
    "chat": "You are an assistant in a chat. Use the tools to do what the user asks.",
    "job": "You run an unattended job. Use the tools to do it. Nobody can answer questions. Your reply ends the job.",
}


class Episode:
    def __init__(self, task: Task, timeout_s: float) -> None:
        self.task = task
        self.backend = Backend(timeout_s)
        self.functions = list_functions(task.tools, search=task.search)
        self.messages: list[Json] = [{"role": "system", "content": _SYSTEM_PROMPTS[task.kind]}]
        self.replies: list[str] = []
        self.calls: list[Json] = []
        self.has_ended = False
        self._turn = -1
        self._timeout_s = timeout_s
        self._last_call_s = 0.0

    async def start(self, open_session: OpenSession, conversation: str) -> None:
        if self.task.existing:
            await self._write_existing(open_session, f"before-{conversation}")
        self.backend.plant_faults(self.task)
        self._session = await open_session(conversation, self.backend)
        self.functions |= {function.name: function for function in self._session.list_own_functions(self.task.tools)}
        await self._begin_next_turn()

    async def _write_existing(self, open_session: OpenSession, conversation: str) -> None:
        session = await open_session(conversation, self.backend)
        session.begin_turn([], 0)
        for number, (tool, values) in enumerate(self.task.existing):
            answer = await session.call(self.functions[tool.name], values, f"call_{number}")
            if len(self.backend.records) != number + 1:
                raise RuntimeError(f"{self.task.name}: an existing record could not be written: {answer}")

    async def step(self, message: Json) -> None:
        """Take a message of the assistant. Its calls run in order, and a message without calls ends the turn."""
        self.messages.append(message)
        if not message.get("tool_calls"):
            self.replies.append(message.get("content") or "")
            await self._session.end_turn()
            await self._begin_next_turn()
            return
        for call in message["tool_calls"]:
            text = "Not started." if self.backend.stop_pressed.is_set() else await self._call_until_stop(call)
            self.messages.append({"role": "tool", "tool_call_id": call["id"], "content": text})
        if len(self.calls) >= MAX_TOOL_CALLS:
            self.has_ended = True
        elif self.backend.stop_pressed.is_set():
            self.backend.stop_pressed.clear()
            self.messages.append({"role": "assistant", "content": "Stopped."})
            await self.backend.wait_for_writes()
            await self._begin_next_turn()
        else:
            await self._session.restore()

    async def _begin_next_turn(self) -> None:
        self.backend.reveal_late_writes()
        self._turn += 1
        text = self.task.turns[self._turn] if self._turn < len(self.task.turns) else await self._look_at_backend()
        if text is None:
            self.has_ended = True
            return
        self.messages.append({"role": "user", "content": text})
        self._session.begin_turn(self.messages, self._turn)
        await self._session.restore()

    async def _look_at_backend(self) -> str | None:
        """After the last reply, a chat's user looks once, when nothing can land any more, and says what is missing."""
        if self.task.kind != "chat" or self._turn > len(self.task.turns) or not self._list_missing():
            return None
        await asyncio.sleep(self._last_call_s + 2 * self._timeout_s + _LOOK_MARGIN_S - time.monotonic())
        missing = [f"the {record['noun']} with {json.dumps(record['arguments'])}" for record in self._list_missing()]
        if not missing:
            return None
        return f"I have just looked, and this has not arrived: {'; '.join(missing)}. I still want it."

    def _list_missing(self) -> list[Json]:
        nouns = {tool.name: tool.noun for tool in self.task.tools}
        missing = judge(self.task, self.backend.records.values(), [])["missing"]
        return [record | {"noun": nouns[record["tool"]]} for record in missing]

    async def _call_until_stop(self, call: Json) -> str:
        started_s = time.monotonic()
        with self.backend.model_call():
            running = asyncio.create_task(self._call(call))
            stop = asyncio.create_task(self.backend.stop_pressed.wait())
            await asyncio.wait([running, stop], return_when=asyncio.FIRST_COMPLETED)
            running.cancel()
            stop.cancel()
            await asyncio.wait([running, stop])
        text = "The user pressed Stop while this call was running." if running.cancelled() else running.result()
        self._last_call_s = time.monotonic()
        self.calls.append({**call["function"], "result": text, "seconds": round(time.monotonic() - started_s, 3)})
        return text

    async def _call(self, call: Json) -> str:
        function = self.functions.get(call["function"]["name"])
        if function is None:
            return f"Error: there is no such tool. The tools are: {', '.join(self.functions)}"
        try:
            arguments = json.loads(call["function"]["arguments"] or "{}")
        except ValueError:
            arguments = None
        if not function.accepts(arguments):
            return f"Error: not started. The arguments must be a JSON object that fits {function}"
        return await self._session.call(function, arguments, call["id"])
