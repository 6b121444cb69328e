"""Runs an MCP tool call that has a deduplication key, without revealing one user's result to another.

With `key = "$.arguments.order_id"`, a second `charge_card` for one order does not run. It gets the first one's result,
or KeyConflictError if its other arguments differ.

Keys are scoped to the client's credentials, such as its `GITHUB_TOKEN`. That can go wrong in two ways, and both raise
PerhapsRepeatedError instead of running the tool:

1. One user looks like two, after a token rotation. `AccountKey` checks for that before the call is logged.
2. Two users look like one, if they differ only in, say, their working directory. So a duplicate is told about the
   earlier call only if its variables and directory match too, unless the config's `account` defines who a user is.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from weakref import WeakValueDictionary

from epochfence.calls.call_log import parse_json_object
from epochfence.calls.call_states import CallState
from epochfence.calls.keys.key_conflicts import KeyConflictError
from epochfence.calls.request import CallResult
from epochfence.calls.runtime import Calls
from epochfence.clients import Committed
from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.fence.account_keys import AccountKey, PerhapsRepeatedError, fetch_body
from epochfence.mcp_proxy.fence.bodies import BodyStore, try_encode_canonical
from epochfence.mcp_proxy.fence.fenced_call import ProxiedCall
from epochfence.mcp_proxy.fence.request_digests import ProxiedRequest
from epochfence.mcp_proxy.fence.secret_masking import SecretMasker
from epochfence.mcp_proxy.fence.undo_plan import CallValues
from epochfence.mcp_proxy.json_paths import MISSING, fill_template
from epochfence.mcp_proxy.transport.session import ServerGoneError, Session, SignInNeededError
from epochfence.mcp_proxy.transport.tool_hints import ListedTool
from epochfence.system.bounded_dict import BoundedDict
from epochfence.text.formatting import canonical_json

_MAX_REJECTIONS = 10_000


def find_key_problem(call: ProxiedCall) -> str | None:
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
    def __init__(self, runtime: Calls, body_store: BodyStore) -> None:
        self._runtime = runtime
        self._body_store = body_store
        self._last_session_by_credentials: WeakValueDictionary[str, Session] = WeakValueDictionary()
        self._rejected_at_s: BoundedDict[tuple[str, str, str], float] = BoundedDict(_MAX_REJECTIONS)
        """By credentials, tool and key. Kept in memory, so after a restart a call is rejected once more."""

    async def submit_deduplicated(
        self,
        call: ProxiedCall,
        request: ProxiedRequest,
        key: object,
        tool_name: str,
        server: ServerConfig,
        submit: Callable[[AccountKey], Awaitable[CallResult]],
    ) -> CallResult:
        """Run `submit` with the key, scoped to the client's credentials."""
        self._last_session_by_credentials[call.session.account.credentials_digest] = call.session
        rejection = call.session.account.credentials_digest, tool_name, canonical_json(key)
        scoped_key = AccountKey(
            server=server,
            tool=tool_name,
            key=self._runtime.log.hide_common_name(canonical_json(key)),
            session=call.session,
            arguments=call.masker.masked_arguments,
            find_differing_secrets=request.find_differing_secrets,
            read_body=partial(self._decode_and_mask, call),
            are_credentials_in_use=partial(self._are_credentials_in_use, server),
            schema=call.session.tools.get(call.name, ListedTool(call.name)).input_schema,
            has_read_rejection=rejection in self._rejected_at_s
            and call.received_at_s >= self._rejected_at_s[rejection],
        )
        try:
            call_result = await submit(scoped_key)
        except PerhapsRepeatedError as error:
            if error.is_once:
                self._rejected_at_s[rejection] = asyncio.get_running_loop().time()
            raise
        except KeyConflictError as error:
            if error.earlier is not None and error.parameters:  # otherwise its request is no longer in the log
                await self._reuse_earlier_call(call, server, error.earlier)
            raise
        is_duplicate = call_result.run is None  # the tool did not run for this request
        if is_duplicate and isinstance(call_result.outcome, Committed):  # the earlier call succeeded
            await self._reuse_earlier_call(call, server, call_result.outcome)
        return call_result

    async def _reuse_earlier_call(self, call: ProxiedCall, server: ServerConfig, earlier: CallState) -> None:
        """Attach a duplicate to the earlier call with its key. Raises PerhapsRepeatedError in case 2 above."""
        # Large arguments are spilled to files, which expire with a logged call. The duplicate itself is not logged.
        await self._body_store.add_references(earlier.call_id, *call.logged_bodies)
        account = call.session.account
        earlier_request = parse_json_object(await fetch_body(self._runtime.log, earlier))
        earlier_environment_digest = earlier_request.get("environment", account.account_digest)
        are_credentials_guessed = server.account is None
        if are_credentials_guessed and not account.matches_digest(earlier_environment_digest):
            raise PerhapsRepeatedError("a client with another environment or directory has used the same key")

    def _decode_and_mask(self, call: ProxiedCall, stored: bytes | None) -> CallValues:
        """Decode an earlier call's logged request, whenever `AccountKey` compares its arguments with this call's.

        An older release or config may have masked fewer secrets, which must not count as a difference.
        """
        body = self._body_store.decode(stored)
        if "arguments" in body and body["arguments"] != call.masker.masked_arguments:
            listed_tool = call.session.tools.get(call.name)
            masker = SecretMasker(call.server_config, call.tool_config, listed_tool, body["arguments"])
            body["arguments"] = masker.masked_arguments
        return body

    async def _are_credentials_in_use(self, server: ServerConfig, credentials_digest: str) -> bool:
        """Whether the last client to use these credentials is still connected, and the server still accepts them."""
        session = self._last_session_by_credentials.get(credentials_digest)
        if session is None or not session.has_client:
            return False
        if server.url is None:  # only an HTTP server can reject a token
            return True
        try:
            response = await session.send_proxy_request("tools/list", {})
        except (SignInNeededError, ServerGoneError):
            return False
        return not response.never_ran
