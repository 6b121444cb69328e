"""Runs `epochfence` with a listener that gets its bearer token as from a reverse proxy, for clients that send none."""

import os
import runpy

from epochfence.mcp_proxy.transport.listen import ListenerApp

TOKEN = "made-up-token"
serve_request = ListenerApp.__call__


async def add_token(app, scope, receive, send):
    headers = [*scope["headers"], (b"authorization", f"Bearer {TOKEN}".encode())]
    await serve_request(app, scope | {"headers": headers}, receive, send)


if __name__ == "__main__":
    os.environ["EPOCHFENCE_MCP_TOKEN"] = TOKEN
    ListenerApp.__call__ = add_token
    runpy.run_module("epochfence", run_name="__main__")
