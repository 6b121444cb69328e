"""`Tenants` tells whose a call is, and admits a request only to what is its own tenant's."""

import asyncio
from contextlib import suppress

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState
from epochfence.calls.keys.identity import Identity, Key
from epochfence.calls.tenancy.declaration import (
    FormerTenant,
    declare_tenants,
    is_new_entry,
    require_no_tenants,
    to_declaration_id,
)
from epochfence.calls.tenancy.former_keys import adopt_former_key
from epochfence.calls.tenancy.owners import ConversationOwners
from epochfence.clients.function_runner import call_function
from epochfence.clients.outcomes import Cancelled
from epochfence.errors import ClusterError, LogError, OtherTenantError, UsageError
from epochfence.protocol.conventions.relations import get_conversation
from epochfence.protocol.conventions.tenants import Tenancy, is_valid_tenant, parse_tenant
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import ToolCall
from epochfence.system.asyncio_compat import timeout
from epochfence.system.contexts import run_in_empty_context

_OPEN_TIMEOUT_S = 3.0


class Tenants:
    """The tenants of one agent. With `are_declared=False` it has none, and None makes no statement about them.

    Where a method takes a `tenant`, that is the caller's, and None if the agent has none.
    """

    # Set by `open`.
    _call_log: CallLog
    _agent: str
    declaration_id: str
    _owners: ConversationOwners

    def __init__(self, *, are_declared: bool | None = None, former: FormerTenant = None) -> None:
        self.are_declared = bool(are_declared)
        self._former = former
        self._tenancy = Tenancy(may_have_former_calls=False)
        self.is_checked = are_declared is None
        """Whether the log is known to agree. Then a request without a tenant needs no `admit`."""
        self._check_lock = asyncio.Lock()
        self._forbids_tenants = are_declared is False
        self._declarations_seen = 0

    async def open(self, call_log: CallLog, agent: str) -> None:
        """Raise UsageError if the log disagrees. Without tenants, an outage only postpones the check."""
        self._call_log = call_log
        self._agent = agent
        self.declaration_id = to_declaration_id(agent)
        self._owners = ConversationOwners(call_log, agent, self._find_former_owner)
        if self.are_declared:
            self._tenancy = await declare_tenants(call_log, agent, self._former)
            self.is_checked = True
        elif not self.is_checked:
            with suppress(ClusterError, TimeoutError):
                async with timeout(_OPEN_TIMEOUT_S):
                    await self._check_log()

    async def _check_log(self) -> None:
        async with self._check_lock:  # parallel calls keep their order
            while not self.is_checked:
                seen_before = self._declarations_seen
                await require_no_tenants(self._call_log, self._agent)
                self.is_checked = self._declarations_seen == seen_before  # a declaration can overtake the answer

    def apply_declaration(self, decision: Decision) -> None:
        """Check the log again once another process declares tenants, or this one would pay their keys again."""
        if self._forbids_tenants and is_new_entry(decision):
            self._declarations_seen += 1
            self.is_checked = False

    def get_namespace(self, tenant: str | None) -> str:
        """Return what the ids and targets of a tenant's own data have of it."""
        keeps_names = self._tenancy.keeps_names and tenant == self._tenancy.former_tenant
        return "" if tenant is None or keeps_names else tenant

    @property
    def has_renamed_calls(self) -> bool:
        """Whether a tenant may own former calls, whose ids and targets are outside its namespace."""
        return self._tenancy.may_have_former_calls and not self._tenancy.keeps_names

    # ---- admission ---------------------------------------------------------------------------------------------------

    async def admit(self, tenant: str | None, conversation: str | None, identity: Identity | None = None) -> None:
        """Raise UsageError if the conversation is not the tenant's, and KeyTakenError if the key may not be."""
        if not self.is_checked:
            await self._check_log()
        if tenant is None:
            return
        if conversation is not None:
            await self._owners.claim(conversation, tenant)
        if isinstance(identity, Key) and identity.former_ids:
            await adopt_former_key(self._call_log, identity, tenant, self._fetch_owner)

    async def is_foreign(self, state: CallState | None, tenant: str | None) -> bool:
        """Whether the call is another tenant's, or may be."""
        if tenant is None or state is None or isinstance(state, Cancelled):
            return False
        return await self._fetch_owner(state) != tenant

    async def require_own(self, state: CallState | None, tenant: str | None) -> None:
        if await self.is_foreign(state, tenant):
            raise OtherTenantError(
                "nothing was done, because the call with this id is another tenant's, or is from before the agent had "
                "tenants and former_tenant= does not name its owner"
            )

    async def require_own_call(self, call_id: str, tenant: str | None) -> None:
        if tenant is not None:
            await self.require_own(await self._call_log.fetch_state(call_id), tenant)

    # ---- owners ------------------------------------------------------------------------------------------------------

    async def find_owner(self, call_id: str, arguments: bytes | None, labels: dict[str, str]) -> str | None:
        """Return the tenant of a logged call, or None if it has none or that is unknown."""
        tenant = parse_tenant(arguments)
        if tenant is not None or self._former is None:
            return tenant
        return await self._find_former_owner(get_conversation(call_id, labels))

    async def _fetch_owner(self, state: CallState) -> str | None:
        if isinstance(state, Cancelled):
            return None
        try:
            call: ToolCall = await self._call_log.fetch_tool_call(state.call_id, state.incarnation)
        except LogError:
            return None
        return await self.find_owner(call.call_id, call.arguments, call.labels)

    async def _find_former_owner(self, conversation: str | None) -> str | None:
        if not callable(self._former):
            return self._former
        try:
            owner = await run_in_empty_context(call_function(self._former, conversation))
        except Exception as error:
            raise UsageError(
                f"former_tenant= raised {type(error).__name__}. It gets None for a call outside any conversation. "
                "Let it return None if in doubt"
            ) from error
        if owner is not None and not is_valid_tenant(owner):
            raise UsageError("former_tenant= must return a tenant's name, or None if the owner is unknown")
        return owner
