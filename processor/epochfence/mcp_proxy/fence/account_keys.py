"""Scopes a deduplication key, such as an order id, to the client's account.

Accounts are derived from credentials, so a rotated token looks like a new account, and the same key could run twice. To
detect this, the ledger `accounts/<call_id>` (an append-only list in the log) records each account that used the key. If
another account's call may still be in effect:

1. The new call is rejected if the accounts differ only in their token, the arguments are equal, and the other token is
   no longer in use.
2. Otherwise it runs, with a warning if either the accounts or the arguments could be the same.

In a ledger entry, `lasting` is the account's digest without its tokens, and `by` is the config's `account` setting.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from epochfence.calls import Key
from epochfence.calls.call_log import CallLog, CallState, parse_json_object
from epochfence.calls.identity import fetch_newest_run, find_run_with_effect
from epochfence.calls.key_conflicts import find_differing_keys
from epochfence.clients import Cancelled, call_ids
from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.fence.undo_plan import Values
from epochfence.mcp_proxy.transport.session import Session
from epochfence.mcp_proxy.transport.tool_hints import Schema, properties_of
from epochfence.protocol.events import ToolCall

_ACCOUNTS = 16
_KEEP_MS = 24 * 3600 * 1000


class PerhapsRepeatedError(EpochfenceError):
    """An earlier call with the same key may belong to this account, so the tool was not started."""


class AccountKey(Key):
    """A call identity made from a tool, a key and an account. Without an account, the call ids match those of 0.2.0.

    - `body`: this call's arguments and metadata, as stored in the log.
    - `read_body`: decodes the stored body of another call.
    - `is_account_active`: checks whether an account still has a connected client with a valid token.
    - `schema`: the tool's input schema, or empty if the client has not listed the tools.
    """

    def __init__(
        self,
        server: ServerConfig,
        tool: str,
        key: str,
        session: Session,
        body: Values,
        read_body: Callable[[bytes | None], Values],
        is_in_use: Callable[[str], Awaitable[bool]],
        schema: Schema,
    ) -> None:
        self._tool = tool
        self._key = key
        self._session = session
        self._body = body
        self._read_body = read_body
        self._is_in_use = is_in_use
        self._account_name = session.account.name
        self._entry = {"account": session.account.name, "lasting": session.account.lasting, "by": server.account}
        self._has_chosen = False
        self._schema = schema
        super().__init__(self.run_id(0), differences=self._differing_parameters, refuses_conflicts=True)

    def _differing_parameters(self, call: ToolCall) -> list[str]:
        return differing_arguments(
            self._body["arguments"], self._read_body(call.arguments).get("arguments", {}), self._schema
        )

    def _call_id(self, account: str, number: int) -> str:
        return call_ids.for_business_key(self._tool, self._key, str(number), *([account] if account else []))

    def run_id(self, number: int) -> str:
        """Return the call id of the key's n-th run in this account."""
        return self._call_id(self._account_name, number)

    async def choose(self, calls: CallLog) -> None:
        """Select the call ids and check other accounts, before the call opens. Raises PerhapsRepeatedError."""
        if self._has_chosen:
            return
        self._has_chosen = True
        others, _ = await asyncio.gather(self._enter(calls), self._keep_released_id(calls))
        if others and await self._standing(calls, self._account_name) is None:
            for other in others:
                if (state := await self._standing(calls, other["account"])) is not None:
                    await self._judge(calls, other, state)

    async def _keep_released_id(self, calls: CallLog) -> None:
        """Switch to call ids without an account if a 0.2.0 call with this key may still be in effect."""
        state = await find_run_with_effect(calls, partial(self._call_id, "")) if self._account_name else None
        if state is not None and "account" not in parse_json_object(await _arguments_of(calls, state)):
            self._account_name = ""
            self.first_id = self.run_id(0)

    async def _enter(self, calls: CallLog) -> list[dict[str, Any]]:
        """Add this account to the key's ledger, and return the latest entry of each other account."""
        name = f"accounts/{self._call_id('', 0)}"
        head = await calls.append(name, self._entry, expect=0, keep_ms=_KEEP_MS)
        if head is None or head.accepted:  # the log has no ledgers, or this is the first entry
            return []
        entries = [entry.fields for entry in await calls.read_records(head, max(head.count - _ACCOUNTS, 0))]
        if self._entry in entries:
            # Already registered, so only extend the ledger's retention.
            await calls.fetch_head(name, keep_ms=_KEEP_MS)
        else:
            await calls.append(name, self._entry, keep_ms=_KEEP_MS)
        others = {entry["account"]: entry for entry in entries if entry["account"] != self._entry["account"]}
        return list(others.values())

    async def _standing(self, calls: CallLog, account: str) -> CallState | None:
        newest = await fetch_newest_run(calls, self._call_id(account, 0))
        state = await find_run_with_effect(calls, partial(self._call_id, account), newest)
        return state if state is not None and await calls.may_have_effect(state.call_id) else None

    async def _judge(self, calls: CallLog, other: dict[str, Any], state: CallState) -> None:
        """Apply the rules in the module docstring to another account's call."""
        # Digests computed under different `account` settings are not comparable, so assume that they may match.
        may_be_ours = other["lasting"] == self._entry["lasting"] or other["by"] != self._entry["by"]
        is_equal = self._read_body(await _arguments_of(calls, state)).get("arguments") == self._body["arguments"]
        if may_be_ours and is_equal and not await self._is_in_use(other["account"]):
            raise PerhapsRepeatedError("a client with another token has made the same call")
        if may_be_ours or is_equal:
            self._session.warn(
                f"{self._tool} runs for a key that a client with other credentials has used ({state.call_id}). "
                "If both have one account, it takes effect twice: see `account` in the config"
            )

    async def require_same_environment(self, calls: CallLog, state: CallState) -> None:
        """Raise PerhapsRepeatedError unless the earlier call certainly belongs to this account."""
        account = self._session.account
        theirs = parse_json_object(await _arguments_of(calls, state)).get("environment", account.environment)
        if self._entry["by"] is None and not account.owns(theirs):
            raise PerhapsRepeatedError("a client with another environment or directory has used the same key")


def differing_arguments(ours: Values, theirs: Values, schema: Schema) -> list[str]:
    """Return the names of the arguments that differ between two calls.

    An omitted argument equals its default. Parameters that the server has since added or removed are ignored.
    """
    listed = properties_of(schema)
    defaults = {name: parameter.get("default") for name, parameter in listed.items()}
    added = {name for name in listed if name in (schema.get("required") or ()) and name not in theirs}
    removed = theirs.keys() - ours.keys() - listed.keys() if listed else set()
    return [name for name in find_differing_keys(defaults | ours, defaults | theirs) if name not in added | removed]


async def _arguments_of(calls: CallLog, state: CallState) -> bytes | None:
    if isinstance(state, Cancelled):
        return None
    return (await calls.fetch_tool_call(state.call_id, state.incarnation)).arguments
