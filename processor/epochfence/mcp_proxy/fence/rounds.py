"""Joins the *rounds* of one MCP tool call.

In MCP 2026-07-28, a server may answer `import_rows` with `input_required`, to ask the user a question or only to hand
over its state. The client then sends the request again, with the answers and that state. The server may have imported
half of the rows by then, so such a round proves nothing.

If a key, an undo or a lookup depends on the outcome, the call therefore stays open between its rounds, and the next one
is sent as part of it. If none comes, the call ends as if its server had answered with the error "input_required".
"""

from collections.abc import Iterable

from epochfence.mcp_proxy.fence.fenced_call import ProxiedCall
from epochfence.mcp_proxy.fence.runtime_mapping import hash_call
from epochfence.mcp_proxy.transport.messages import RpcMessage, get_object
from epochfence.mcp_proxy.transport.session import Session


def resume_paused_call(
    calls: Iterable[ProxiedCall], session: Session, request: RpcMessage, line: bytes
) -> ProxiedCall | None:
    """Return the call whose next round this request is, or None if it is a new call.

    A new call gives up the equal calls that its client has left unanswered, since it would have to wait for them.
    """
    paused = [call for call in calls if call.paused_at is not None]
    if not paused:
        return None
    params = request["params"]
    digest = hash_call(params["name"], get_object(params, "arguments"))
    equal_calls = [
        call
        for call in paused
        if hash_call(call.name, call.arguments) == digest
        and session.account.matches_digest(call.session.account.account_digest)
    ]
    if "requestState" not in params and "inputResponses" not in params:
        for call in equal_calls:
            if call.session is session and not session.is_shared:
                call.abandon_rounds()
        return None
    for call in equal_calls:
        if call.paused_at is not None and call.paused_at.result.get("requestState") == params.get("requestState"):
            call.resume(session, request, line)
            return call
    return None
