"""The MCP handshake for sessions that the proxy opens without a client, to run undos or to check a config."""

from contextlib import suppress

from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy.transport import messages as rpc
from epochfence.mcp_proxy.transport.session import ServerGoneError, Session
from epochfence.system.tasks import timeout

_DISCOVER_TIMEOUT_S = 15.0


async def initialize_session(session: Session, client_session: Session | None = None) -> None:
    """Perform the handshake, using the protocol version of `client_session` if given.

    Raises SignInNeededError, ServerGoneError, or EpochfenceError if the server rejects the handshake.
    """
    if client_session is not None and client_session.sender_meta:
        # MCP 2026-07-28 has no handshake: every request describes its sender instead.
        session.sender_meta = client_session.sender_meta
        return
    params = dict(rpc.PROXY_INITIALIZE_PARAMS)
    if client_session is not None and client_session.initialize_params:
        params["protocolVersion"] = client_session.initialize_params.get("protocolVersion", params["protocolVersion"])
    response = await session.send_proxy_request("initialize", params)
    if "error" not in response.message:
        initialized = rpc.build_notification("notifications/initialized")
        await session.forward_to_server(initialized, rpc.to_line(initialized))
    elif not await _try_sessionless_protocol(session):
        reason = rpc.get_object(response.message, "error").get("message")
        raise EpochfenceError(f"the server refuses a session: {reason}")


async def _try_sessionless_protocol(session: Session) -> bool:
    session.sender_meta = dict(rpc.PROXY_SENDER_META)
    with suppress(TimeoutError, ServerGoneError):
        async with timeout(_DISCOVER_TIMEOUT_S):
            if "error" not in (await session.send_proxy_request("server/discover", {})).message:
                return True
    session.sender_meta = {}
    return False
