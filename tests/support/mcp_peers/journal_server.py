"""A server in virtual time whose effects can be counted, and a client that can give up. For calls that are finished."""

import asyncio
import json

from epochfence.mcp_proxy.transport.messages import RpcMessage, to_line
from tests.support.mcp_peers.in_virtual_time import AskingServer, Client, text

NO_CONFIG = 'other_tools = "finish"\n'
TIMEOUT = "McpError: MCP error -32001: Request timed out"
HABITS = ("stops", "answers", "is silent", "confirms", "refuses")
"""What a server does with a cancellation: it stops without an answer, runs on and answers, runs on without an answer,
runs on after an error that only confirms the cancellation, or stops and answers with an error."""
TOOLS = [
    {"name": "add"},
    {"name": "fail"},
    {"name": "mark", "annotations": {"idempotentHint": True}},
    {"name": "entries", "annotations": {"readOnlyHint": True}},
]


class JournalServer(AskingServer):
    """`add` and `mark` append their `value` to `journal` after `after_s`. `entries` reads it. `fail` refuses."""

    def __init__(self, journal: list[str], habit: str = "answers") -> None:
        super().__init__()
        self.journal, self.habit = journal, habit
        self.cancelled: dict[object, float] = {}
        self._tasks: dict[object, asyncio.Task[None]] = {}

    async def send(self, line: bytes) -> None:
        message = json.loads(line)
        if message["method"] == "notifications/cancelled":
            self._cancel(message["params"]["requestId"])
        elif message["method"] == "tools/list":
            self.says(to_line({"id": message["id"], "result": {"tools": TOOLS}}))
        else:
            self._tasks[message["id"]] = asyncio.create_task(self._run(message["id"], message["params"]))

    def _cancel(self, number: object) -> None:
        if number not in self._tasks or self._tasks[number].done():
            return
        self.cancelled[number] = asyncio.get_running_loop().time()
        if self.habit in ("stops", "refuses"):
            self._tasks[number].cancel()
        if self.habit == "confirms":
            self.says(to_line({"id": number, "error": {"code": 0, "message": "Request cancelled"}}))
        if self.habit == "refuses":
            self.says(to_line({"id": number, **text("stopped", isError=True)}))

    async def _run(self, number: object, params: RpcMessage) -> None:
        name, given = params["name"], params["arguments"]
        if given.get("after_s"):
            await asyncio.sleep(given["after_s"])
        if (token := params.get("_meta", {}).get("progressToken")) is not None:
            self.says(to_line({"method": "notifications/progress", "params": {"progressToken": token, "progress": 1}}))
        if name == "entries":
            answer = text(" ".join(self.journal))
        elif name == "fail":
            answer = text("sold out", isError=True)
        else:
            self.journal.append(given["value"])
            answer = text(f"entry {len(self.journal)}")
        if number not in self.cancelled or self.habit == "answers":
            self.says(to_line({"id": number, **answer}))

    def end(self) -> None:
        """The server's process ends."""
        for task in self._tasks.values():
            task.cancel()
        self.says(b"")

    async def lines(self):
        while line := await self._said.get():
            yield line


class ImpatientClient(Client):
    """A client that can cancel its calls, and die."""

    async def begin(self, tool: str, **arguments: object) -> int:
        """Send a call, and return its id."""
        number = len(self._answers)
        self._answers[number] = asyncio.get_running_loop().create_future()
        meta = {"_meta": {"progressToken": f"p{number}"}}
        params = {"name": tool, "arguments": arguments, **meta}
        await self.session.handle_client_line(to_line({"id": number, "method": "tools/call", "params": params}))
        return number

    async def cancel(self, number: int, reason: str = "the user has stopped it") -> None:
        params = {"requestId": number, "reason": reason}
        await self.session.handle_client_line(to_line({"method": "notifications/cancelled", "params": params}))

    async def give_up(self, tool: str, reason: str = "the user has stopped it", **arguments: object) -> int:
        """Call a tool, and cancel the call after a second."""
        number = await self.begin(tool, **arguments)
        await asyncio.sleep(1)
        await self.cancel(number, reason)
        return number

    async def texts(self, number: int) -> list[str]:
        """The parts of an answer, when it is there."""
        return [part["text"] for part in (await self._answers[number])["result"]["content"]]

    async def read(self, tool: str, **arguments: object) -> list[str]:
        """Call a tool, and return the parts that the model reads."""
        return await self.texts(await self.begin(tool, **arguments))

    def die(self) -> None:
        self.session.detach_client()
        self.session.cancel_all()
