"""Wrappers for ASGI's `send` that alter the MCP SDK's HTTP responses. Requires `epochfence[mcp-http]`."""

import asyncio
from typing import Any

from epochfence.errors import extra
from epochfence.mcp_proxy.transport.invalid_unicode import unmask_surrogates
from epochfence.mcp_proxy.transport.listen_connection import ChallengeRewriter, Send, to_upstream_http_error
from epochfence.mcp_proxy.transport.messages import RpcMessage

with extra("mcp-http"):
    from starlette.requests import Request


def wrap_send_with_unmasking(send: Send) -> Send:
    """Restore the lone surrogates that were masked for the SDK (see `invalid_unicode`)."""

    async def send_unmasked(event: Any) -> None:
        if event["type"] == "http.response.body" and event.get("more_body"):
            event = event | {"body": unmask_surrogates(event.get("body", b""))}
        await send(event)

    return send_unmasked


def wrap_send_with_header_delay(
    request: Request,
    send: Send,
    first_message: "asyncio.Future[RpcMessage]",
    rewrite_challenge: ChallengeRewriter,
    max_delay_s: float,
) -> Send:
    """Wrap an ASGI `send` so that an upstream HTTP error, such as a 401, can replace the SDK's 200 response.

    The SDK starts its response before the request goes upstream. Hold back the headers for up to `max_delay_s`, until
    the upstream server's `first_message` arrives. `rewrite_challenge` adapts a 401's `WWW-Authenticate` header.
    """
    is_replaced = False

    async def delayed_send(event: Any) -> None:
        nonlocal is_replaced
        if event["type"] == "http.response.start" and event["status"] == 200:
            await asyncio.wait([first_message], timeout=max_delay_s)
            message = first_message.result() if first_message.done() else {}
            if (rejection := to_upstream_http_error(message, rewrite_challenge)) is not None:
                is_replaced = True
                await rejection(request.scope, request.receive, send)
        if not is_replaced:
            await send(event)

    return delayed_send
