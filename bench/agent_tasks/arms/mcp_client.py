"""An MCP client on stdio. It shows the model every text of a result, and cancels a request that it abandons."""

import asyncio
import json
from itertools import count

from bench.agent_tasks.arms.mcp_server import PROTOCOL_VERSION
from bench.agent_tasks.arms.session import Session, describe_timeout
from bench.agent_tasks.task import Function, Json

BY_MODEL = "byModel"
"""In `_meta`. It tells the model's calls from the proxy's undos and lookups, for the backend's rule on late writes."""
_START_S = 120


class McpSession(Session):
    def __init__(self, process: asyncio.subprocess.Process, timeout_s: float) -> None:
        assert process.stdin is not None
        assert process.stdout is not None
        self._process = process
        self._requests = process.stdin
        self._responses = process.stdout
        self._timeout_s = timeout_s
        self._ids = count(1)

    async def initialize(self) -> None:
        client = {"name": "agent", "version": "1"}
        params = {"protocolVersion": PROTOCOL_VERSION, "capabilities": {}, "clientInfo": client}
        await self._request("initialize", params, _START_S)
        self._send(method="notifications/initialized")
        await self._request("tools/list", {}, _START_S)

    async def close(self) -> None:
        self._requests.close()
        try:
            await asyncio.wait_for(self._process.wait(), _START_S)
        except TimeoutError:
            self._process.kill()

    async def call(self, function: Function, arguments: Json, call_id: str) -> str:
        params = {"name": function.name, "arguments": arguments, "_meta": {BY_MODEL: True}}
        try:
            response = await self._request("tools/call", params, self._timeout_s)
        except TimeoutError:
            return describe_timeout(self._timeout_s)
        if "error" in response:
            return f"Error: {response['error']['message']}"
        text = "\n".join(block["text"] for block in response["result"]["content"])
        return f"Error: {text}" if response["result"].get("isError") else text

    async def _request(self, method: str, params: Json, timeout_s: float) -> Json:
        request_id = next(self._ids)
        self._send(id=request_id, method=method, params=params)
        try:
            return await asyncio.wait_for(self._read_response(request_id), timeout_s)
        except (TimeoutError, asyncio.CancelledError) as error:
            reason = "Request timed out" if isinstance(error, TimeoutError) else "Stopped by the user"
            self._send(method="notifications/cancelled", params={"requestId": request_id, "reason": reason})
            raise

    async def _read_response(self, request_id: int) -> Json:
        async for line in self._responses:
            message: Json = json.loads(line)
            if message.get("id") == request_id:
                return message
        raise ConnectionError("the MCP server has exited")

    def _send(self, **message: object) -> None:
        self._requests.write(json.dumps({"jsonrpc": "2.0", **message}).encode() + b"\n")
