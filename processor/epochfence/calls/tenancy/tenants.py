"""`Tenants` tells whose a call is, and admits a request only to what is its own tenant's."""

import asyncio
import math
from collections.abc import Collection
from contextlib import suppress

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState
from epochfence.calls.keys.identity import Identity, Key
from epochfence.calls.ledgers.tenants import LockScope, Tenancy, common_key
from epochfence.calls.tenancy.declaration import (
    FormerTenant,
    declare_tenants,
    is_new_entry,
    require_no_tenants,
    require_same_keyring,
    to_declaration_id,
)
from epochfence.calls.tenancy.former_keys import adopt_former_key
from epochfence.calls.tenancy.lock_scopes import RENEWAL_MS, declare_lock_scope
from epochfence.calls.tenancy.owners import ConversationOwners
from epochfence.clients.connections.interface import require_keyring_if_encrypted
from epochfence.clients.function_runner import call_function
from epochfence.clients.outcomes import Cancelled
from epochfence.conventions.arguments import is_valid_tenant, parse_tenant
from epochfence.conventions.relations import get_conversation
from epochfence.errors import ClusterError, LogError, MissingKeyError, OtherTenantError, UsageError
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import ToolCall
from epochfence.system.tasks import run_in_empty_context, timeout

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

    def __init__(
        self, *, are_declared: bool | None = None, former: FormerTenant = None, locks: Collection[bool] = ()
    ) -> None:
        """`locks` says for each tool with a resource whether it is `shared`."""
        self._has_locks = bool(locks)
        own_scope = LockScope.TENANT if are_declared else LockScope.LOG
        self._lock_scope = None if all(locks) else own_scope
        self._lock_scope_due_s = -math.inf
        self.are_declared = bool(are_declared)
        self._former = former
        self._tenancy = Tenancy(may_have_former_calls=False)
        self.is_checked = are_declared is None
        """Whether the log is known to agree. Then a request without a tenant needs no `admit`."""
        self._check_lock = asyncio.Lock()
        self._forbids_tenants = are_declared is False
        self.has_keyring = False
        self._declarations_seen = 0

    async def open(self, call_log: CallLog, agent: str) -> None:
        """Raise UsageError if the log disagrees. Without tenants, an outage only postpones the check."""
        self._call_log = call_log
        self._agent = agent
        self.declaration_id = to_declaration_id(agent)
        self._owners = ConversationOwners(call_log, agent, self._find_former_owner)
        self.has_keyring = call_log.keys is not None
        if self.are_declared and call_log.field_encryption is not None:
            call_log.field_encryption.find_conversation_tenant = self._owners.find
        await self._check_keyring()
        if self.are_declared:
            await self.confirm_lock_scope()  # first, because tenants cannot be withdrawn
            self._tenancy = await declare_tenants(call_log, agent, self._former)
            self.is_checked = True
        elif not self.is_checked:
            with suppress(ClusterError, TimeoutError):
                async with timeout(_OPEN_TIMEOUT_S):
                    await self._check_log()
                    await self.confirm_lock_scope()

    async def _check_keyring(self) -> None:
        """Raise if the keyring is not the log's. An outage only postpones that check to the first call."""
        call_log = self._call_log
        require_keyring_if_encrypted(call_log.connection)
        try:
            async with timeout(_OPEN_TIMEOUT_S):
                if call_log.keys is not None:
                    await call_log.keys.load(tenant=None)
                elif getattr(call_log.connection, "is_kafka", False):  # its connection sees only recent signs
                    head = await call_log.ledger(common_key()).fetch_head()
                    require_keyring_if_encrypted(call_log.connection, is_encrypted=head.count > 0)
        except (ClusterError, TimeoutError) as error:
            if isinstance(error, MissingKeyError):
                raise

    async def confirm_lock_scope(self) -> None:
        """Raise UsageError if another agent's locks would not exclude this one's. This asks the log once a day."""
        loop = asyncio.get_running_loop()
        if not self._has_locks or loop.time() < self._lock_scope_due_s:
            return
        async with self._check_lock:  # parallel calls keep their order
            if loop.time() >= self._lock_scope_due_s:
                await declare_lock_scope(self._call_log, self._agent, self._lock_scope)
                self._lock_scope_due_s = loop.time() + RENEWAL_MS / 1000

    async def _check_log(self) -> None:
        async with self._check_lock:  # parallel calls keep their order
            while not self.is_checked:
                seen_before = self._declarations_seen
                if self.are_declared:
                    await require_same_keyring(self._call_log, self._agent)
                else:
                    await require_no_tenants(self._call_log, self._agent)
                self.is_checked = self._declarations_seen == seen_before  # a declaration can overtake the answer

    def apply_declaration(self, decision: Decision) -> None:
        """Check the log again once another process declares tenants or a keyring, which this one may lack."""
        may_disagree = self._forbids_tenants or (self.are_declared and not self.has_keyring)
        if may_disagree and is_new_entry(decision):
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
        """Raise UsageError if the conversation is not the tenant's, and KeyTakenError if the key may not be.

        A new call has an `identity`, and gets TenantErasedError once an erasure has begun. The rest get it at its end.
        """
        if not self.is_checked:
            await self._check_log()
        if (keys := self._call_log.keys) is not None:
            await (keys.require_not_erased if identity is None else keys.load_for_new_call)(tenant)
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
        if self._call_log.keys is not None:
            await self._call_log.keys.require_not_erased(tenant)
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
