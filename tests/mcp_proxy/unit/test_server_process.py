"""An MCP server that runs as a subprocess."""

import asyncio
import gc
import os

from epochfence.mcp_proxy.transport.servers import Handshake, ServerProcess


def test_a_server_that_exits_without_reading_leaves_no_unretrieved_error(tmp_path):
    reports = []

    async def send_and_close():
        asyncio.get_running_loop().set_exception_handler(lambda _, context: reports.append(context["message"]))
        server = ServerProcess(["sh", "-c", "read line"], Handshake(dict(os.environ), str(tmp_path)))
        await server.start()
        await server.send(b"line\n" * 1_000_000)  # more than a pipe holds, so the exit interrupts the write
        assert [line async for line in server.lines()] == []
        await server.close()

    asyncio.run(send_and_close())
    gc.collect()
    assert reports == []
