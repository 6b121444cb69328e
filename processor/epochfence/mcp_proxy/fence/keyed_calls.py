"""Deduplicates MCP tool calls by a configured key, such as `key = "$.arguments.order_id"`.

The call's id is derived from the key and the client's account. So a second `charge_card` for the same order finds the
first in the log. It gets that call's result, or KeyConflictError if its other arguments differ. A *body* is the JSON
logged for a call: its masked arguments, and who sent them.
"""

from functools import partial
from weakref import WeakValueDictionary

from epochfence.calls.call_states import CallState
from epochfence.calls.runtime import CallRuntime
from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.fence.account_keys import AccountKey
from epochfence.mcp_proxy.fence.bodies import BodyStore, try_encode_canonical
from epochfence.mcp_proxy.fence.fenced_call import ProxiedCall
from epochfence.mcp_proxy.fence.secret_masking import SecretMasker
from epochfence.mcp_proxy.fence.undo_plan import CallValues
from epochfence.mcp_proxy.json_paths import MISSING, fill_template
from epochfence.mcp_proxy.transport.session import ServerGoneError, Session, SignInNeededError
from epochfence.mcp_proxy.transport.tool_hints import ListedTool
from epochfence.wire.jsonl import canonical_json


def find_key_problem(call: ProxiedCall) -> str | None:
    """Return a message if the tool has a `key`, but the request has no valid value for it."""
    key = extract_key(call)
    if key is MISSING:
        return f"it needs {call.tool_config.key}, which tells it from others"
    if key is not None and try_encode_canonical(key) is None:
        return f"its {call.tool_config.key} is not valid JSON"
    return None


def extract_key(call: ProxiedCall) -> object:
    """Return the key's value, None if the tool has no key, or MISSING if the request omits it."""
    values = {"arguments": call.arguments, "meta": call.meta}
    return None if call.tool_config.key is None else fill_template(call.tool_config.key, values)


class KeyedCalls:
    def __init__(self, runtime: CallRuntime, body_store: BodyStore) -> None:
        self._runtime = runtime
        self._body_store = body_store
        self._last_session_by_account: WeakValueDictionary[str, Session] = WeakValueDictionary()

    def build_identity(
        self, key: object, call: ProxiedCall, tool_name: str, body: CallValues, server: ServerConfig
    ) -> AccountKey:
        """Return the object from which the call runtime gets the call's id."""
        self._last_session_by_account[call.session.account.credentials_digest] = call.session
        return AccountKey(
            server=server,
            tool=tool_name,
            key=canonical_json(key),
            session=call.session,
            body=body,
            read_body=partial(self._decode_and_mask, call),
            is_account_active=partial(self._is_account_active, server),
            schema=call.session.tools.get(call.name, ListedTool(call.name)).input_schema,
        )

    async def link_duplicate(self, call: ProxiedCall, identity: AccountKey, earlier_state: CallState) -> None:
        """Tie the request to the earlier call with its key.

        Raises PerhapsRepeatedError if that call may be another user's, whose result must not be revealed.
        """
        # Large bodies are spilled to files. The duplicate's should expire with the earlier call.
        await self._body_store.add_references(earlier_state.call_id, *call.bodies)
        await identity.require_same_environment(self._runtime.log, earlier_state)

    def _decode_and_mask(self, call: ProxiedCall, stored: bytes | None) -> CallValues:
        """Decode an earlier call's body for comparison. An older release or config may have masked fewer secrets."""
        body = self._body_store.decode(stored)
        if "arguments" in body and body["arguments"] != call.masker.masked_arguments:
            listed_tool = call.session.tools.get(call.name)
            body["arguments"] = SecretMasker(
                call.server_config, call.tool_config, listed_tool, body["arguments"]
            ).masked_arguments
        return body

    async def _is_account_active(self, server: ServerConfig, account: str) -> bool:
        """Whether the account's token is still in use. If not, a "new" account may be the same user's next token."""
        session = self._last_session_by_account.get(account)
        if session is None or not session.has_client:
            return False
        if server.url is None:  # only an HTTP server can reject a token
            return True
        try:
            response = await session.send_proxy_request("tools/list", {})
        except (SignInNeededError, ServerGoneError):
            return False
        was_rejected = response.never_ran
        return not was_rejected
