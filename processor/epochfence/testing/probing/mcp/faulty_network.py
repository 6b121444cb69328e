"""A loopback HTTP proxy with which `mcp probe` breaks the connection between an MCP server and its API.

The server gets it through `HTTP_PROXY` and `HTTPS_PROXY`. A request that fails is never forwarded, so it leaves nothing
to clean up. TLS is not intercepted: an encrypted connection can only be cut.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from enum import StrEnum
from urllib.parse import urlsplit

from epochfence.system.tasks import RunningTasks

_VARIABLES = ("HTTP_PROXY", "HTTPS_PROXY", "http_proxy", "https_proxy")
_CHUNK_BYTES = 1 << 16
_BAD_GATEWAY = b"HTTP/1.1 502 Bad Gateway\r\nConnection: close\r\nContent-Length: 11\r\n\r\nBad Gateway"
_HOP_HEADER = re.compile(rb"(?im)^(proxy-)?connection:.*\n")


class NetworkFault(StrEnum):
    BAD_GATEWAY = "a 502"
    CUT = "a broken connection"


def has_http_proxy(environment: Mapping[str, str]) -> bool:
    return any(environment.get(name) for name in (*_VARIABLES, "ALL_PROXY", "all_proxy"))


class FaultyNetwork:
    def __init__(self) -> None:
        self.forwarded_bytes = 0
        self.injected: NetworkFault | None = None  # what a request has met in the latest `failing` block
        self.was_write_sent = False  # that request was a write, and the server cannot know that it never arrived
        self._fault: NetworkFault | None = None
        self._tasks = RunningTasks()

    @asynccontextmanager
    async def listen(self) -> AsyncIterator[dict[str, str]]:
        """Yield the environment variables for the MCP server."""
        listener = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        try:
            yield dict.fromkeys(_VARIABLES, url) | {"NODE_USE_ENV_PROXY": "1"}
        finally:
            listener.close()
            for task in self._tasks:
                task.cancel()

    @contextmanager
    def failing(self, fault: NetworkFault) -> Iterator[None]:
        self._fault = fault
        self.injected = None
        self.was_write_sent = False
        try:
            yield
        finally:
            self._fault = None

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._tasks.spawn(self._serve(reader, writer))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            with suppress(OSError, ValueError, EOFError, asyncio.LimitOverrunError):
                await self._relay(reader, writer)
        finally:
            writer.close()

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        request_line, _, headers = (await reader.readuntil(b"\r\n\r\n")).partition(b"\r\n")
        method, target, version = request_line.decode().split()
        url = urlsplit(f"//{target}" if method == "CONNECT" else target)
        is_https = url.scheme == "https"  # some clients leave TLS to their proxy
        port = url.port or (443 if is_https else 80)
        api_reader, api_writer = await asyncio.open_connection(url.hostname, port, ssl=is_https)
        responses = self._tasks.spawn(_copy_until_closed(api_reader, writer))
        try:
            if method == "CONNECT":
                writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
                chunk = await reader.read(_CHUNK_BYTES)
            else:  # the client's next request could be for another host, so allow only one
                path = url._replace(scheme="", netloc="").geturl() or "/"
                chunk = f"{method} {path} {version}\r\nConnection: close\r\n".encode() + _HOP_HEADER.sub(b"", headers)
            while chunk and (self._fault is None or chunk.startswith((b"GET ", b"HEAD "))):
                self.forwarded_bytes += len(chunk)
                api_writer.write(chunk)
                await api_writer.drain()
                chunk = await reader.read(_CHUNK_BYTES)
        finally:
            responses.cancel()
            api_writer.close()
        if chunk:
            await self._fail_request(chunk, reader, writer)

    async def _fail_request(self, chunk: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.was_write_sent = chunk.startswith((b"POST ", b"PUT ", b"PATCH ", b"DELETE "))
        self.injected = self._fault if self.was_write_sent else NetworkFault.CUT
        if self.injected is NetworkFault.BAD_GATEWAY:
            writer.write(_BAD_GATEWAY)
            while await reader.read(_CHUNK_BYTES):  # closing with unread input would reset the connection
                pass


async def _copy_until_closed(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while chunk := await reader.read(_CHUNK_BYTES):
            writer.write(chunk)
            await writer.drain()
    writer.close()
