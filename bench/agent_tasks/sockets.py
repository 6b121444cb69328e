"""One JSON request and one JSON answer over a Unix socket. `socket_client.py` is the other end."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from contextlib import closing
from pathlib import Path
from typing import Any


async def listen(path: Path, answer: Callable[[Any], Awaitable[Any]]) -> asyncio.Server:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            request = json.loads(await reader.readline())
            writer.write(json.dumps(await answer(request)).encode() + b"\n")

    return await asyncio.start_unix_server(serve, path, limit=1 << 20)
