"""The key of a call within an account.

A new token looks like a new account, and the key would run twice. So the ledger `accounts/<call_id>` lists the accounts
that have used a key. If another account's call with the key stands, the new call is

1. refused, if the two accounts differ only in a token, the arguments are equal, and the other token is out of use
2. run otherwise, with a warning for an operator.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from epochfence.calls import Key
from epochfence.calls.call_log import CallLog, Standing, read
from epochfence.calls.identity import newest_run, standing_run
from epochfence.calls.key_conflicts import differing_keys
from epochfence.clients import Cancelled, call_ids
from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.fence.undo_plan import Values
from epochfence.mcp_proxy.transport.session import Session
from epochfence.mcp_proxy.transport.tool_hints import Schema, properties_of
from epochfence.protocol.events import ToolCall

_ACCOUNTS = 16
"""The number of a key's newest accounts that are looked at."""
_KEEP_MS = 24 * 3600 * 1000


class PerhapsRepeatedError(EpochfenceError):
    """It is not known whether an earlier call with the same key was made in this account. No tool has started."""


class AccountKey(Key):
    """The key of a call within one account. It refuses a call that may repeat the same key under a new token.

    Without an account, the call_ids are the same as in version 0.2.0.

    - `body`: the call's arguments in the log.
    - `read_body` reads the arguments of another call from their bytes in the log.
    - `is_in_use` says whether a client of an account is still connected with a token that works.
    - `schema`: that of the tool's arguments. It is empty if the client has not listed the tools.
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
        """The call_id of a run of this key in an account. An empty `account` gives that of version 0.2.0."""
        return call_ids.for_business_key(self._tool, self._key, str(number), *([account] if account else []))

    def run_id(self, number: int) -> str:
        """The call_id of this key's run with this number, in the client's account."""
        return self._call_id(self._account_name, number)

    async def choose(self, calls: CallLog) -> None:
        """Decide in which account the key counts, before the call opens. Raises PerhapsRepeatedError."""
        if self._has_chosen:
            return
        self._has_chosen = True
        others, _ = await asyncio.gather(self._enter(calls), self._keep_released_id(calls))
        if others and await self._standing(calls, self._account_name) is None:
            for other in others:
                if (state := await self._standing(calls, other["account"])) is not None:
                    await self._judge(calls, other, state)

    async def _keep_released_id(self, calls: CallLog) -> None:
        """Use the call_ids without an account, if a call of version 0.2.0 has this key and may still have an effect."""
        state = await standing_run(calls, partial(self._call_id, "")) if self._account_name else None
        if state is not None and "account" not in read(await _arguments_of(calls, state)):
            self._account_name = ""
            self.first_id = self.run_id(0)

    async def _enter(self, calls: CallLog) -> list[dict[str, Any]]:
        """Enter this account into the key's ledger. Returns the newest entry of each other account."""
        name = f"accounts/{self._call_id('', 0)}"
        head = await calls.append(name, self._entry, expect=0, keep_ms=_KEEP_MS)
        if head is None or head.accepted:  # the log has no ledgers, or this is the first entry
            return []
        entries = [entry.fields for entry in await calls.entries(head, max(head.count - _ACCOUNTS, 0))]
        if self._entry in entries:
            await calls.head(name, keep_ms=_KEEP_MS)  # this only keeps the ledger for longer
        else:
            await calls.append(name, self._entry, keep_ms=_KEEP_MS)
        others = {entry["account"]: entry for entry in entries if entry["account"] != self._entry["account"]}
        return list(others.values())

    async def _standing(self, calls: CallLog, account: str) -> Standing | None:
        """The call of an account with this key, if its effect may stand."""
        newest = await newest_run(calls, self._call_id(account, 0))
        state = await standing_run(calls, partial(self._call_id, account), newest)
        return state if state is not None and await calls.has_effect(state.call_id) else None

    async def _judge(self, calls: CallLog, other: dict[str, Any], state: Standing) -> None:
        """Refuse this call or warn of it, by the module's two rules. `other` is the entry of the account of `state`."""
        # Names that were made by another `account` of the config cannot be compared.
        may_be_ours = other["lasting"] == self._entry["lasting"] or other["by"] != self._entry["by"]
        is_equal = self._read_body(await _arguments_of(calls, state)).get("arguments") == self._body["arguments"]
        if may_be_ours and is_equal and not await self._is_in_use(other["account"]):
            raise PerhapsRepeatedError("a client with another token has made the same call")
        if may_be_ours or is_equal:
            self._session.warn(
                f"{self._tool} runs for a key that a client with other credentials has used ({state.call_id}). "
                "If both have one account, it takes effect twice: see `account` in the config"
            )

    async def require_same_environment(self, calls: CallLog, state: Standing) -> None:
        """Raise PerhapsRepeatedError unless the call of this key was certainly made in this account."""
        account = self._session.account
        theirs = read(await _arguments_of(calls, state)).get("environment", account.environment)
        if self._entry["by"] is None and not account.owns(theirs):
            raise PerhapsRepeatedError("a client with another environment or directory has used the same key")


def differing_arguments(ours: Values, theirs: Values, schema: Schema) -> list[str]:
    """The parameters with other values. A default counts as given, and a change of the server's tool does not count."""
    listed = properties_of(schema)
    defaults = {name: parameter.get("default") for name, parameter in listed.items()}
    added = {name for name in listed if name in (schema.get("required") or ()) and name not in theirs}
    removed = theirs.keys() - ours.keys() - listed.keys() if listed else set()
    return [name for name in differing_keys(defaults | ours, defaults | theirs) if name not in added | removed]


async def _arguments_of(calls: CallLog, state: Standing) -> bytes | None:
    """The arguments of a call as the log has them. None for a call that was cancelled before it opened."""
    if isinstance(state, Cancelled):
        return None
    return (await calls.tool_call(state.call_id, state.incarnation)).arguments
