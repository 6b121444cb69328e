"""A lane of HTTP requests on one connection, and a server for the tool.

Both are minimal, so they cost the peers little.
"""

import asyncio
import json
import re
from collections.abc import Callable
from itertools import count
from typing import Any

from bench.calls.durable import lanes


async def _read_message(reader: asyncio.StreamReader) -> tuple[bytes, Any]:
    head = await reader.readuntil(b"\r\n\r\n")
    length = re.search(rb"(?i)content-length: (\d+)", head)
    return head, json.loads(await reader.readexactly(int(length[1]))) if length else None


def _format_message(first_lines: str, value: object) -> bytes:
    body = json.dumps(value)
    return f"{first_lines}\r\nContent-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()


async def run_lane(port: int, build: Callable[[int], tuple[str, object]], goes_on: Callable[[Any], bool]) -> int:
    """`build` returns the first lines and the body of a step's request. Returns the number of steps."""
    reader, writer = await lanes.when_ready(lambda: asyncio.open_connection(lanes.LOOPBACK, port))
    for steps in count(1):
        first_lines, body = build(steps)
        writer.write(_format_message(f"{first_lines}\r\nHost: {lanes.LOOPBACK}", body))
        head, answer = await _read_message(reader)
        if not head.startswith(b"HTTP/1.1 200"):
            raise SystemExit(f"a step has failed: {answer}")
        if not goes_on(answer):
            break
    writer.close()
    return steps


async def serve_tool(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Answer each request of a connection with the tool's result."""
    try:
        while True:
            _, arguments = await _read_message(reader)
            writer.write(_format_message("HTTP/1.1 200 OK", await lanes.tool(arguments["lane"])))
    except asyncio.IncompleteReadError:
        writer.close()
