"""Find the tenant for whom the running code acts, and refuse options that leave it open. See `calls/tenancy/`.

The application's `tenant` function is asked at each call. A tool, a transaction and `carry` pass their tenant on, for
code in which the function has none. An undo always acts for its call's tenant.
"""

import inspect
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import ContextVar
from typing import cast

from epochfence.agents.scope.call_sites import get_current_scope
from epochfence.agents.tool_options import UNSET, FencedTool
from epochfence.calls.tenancy.declaration import FormerTenant
from epochfence.conventions.arguments import MAX_TENANT_BYTES, is_valid_tenant
from epochfence.errors import UsageError
from epochfence.system.introspection import accepts_arguments

TenantFunction = Callable[[], str | None]

UNDO_TENANT: ContextVar[str | None] = ContextVar("epochfence_undo_tenant", default=None)
"""Set in an undo, a lookup or a `before` that runs without its caller's context."""

_VALID_NAME = f"a str of 1 to {MAX_TENANT_BYTES} bytes"


def require_tenant_options(tenant: TenantFunction | None, former: FormerTenant, tools: Iterable[FencedTool]) -> None:
    """Raise UsageError for a missing or invalid option of a fence. `tenant` may be UNSET."""
    has_tenants = tenant is not UNSET and tenant is not None
    if has_tenants and not callable(cast(object, tenant)):
        raise UsageError(
            "tenant= must be a function or None, because any process may undo any tenant's call. Write "
            "tenant=customer.get, without parentheses. If each customer has processes of its own, write "
            "name=CUSTOMER, tenant=None"
        )
    if has_tenants and (inspect.iscoroutinefunction(tenant) or not accepts_arguments(tenant, 0)):
        raise UsageError("tenant= must be a plain function without arguments, as in tenant=customer.get")
    if former is not None and not has_tenants:
        raise UsageError("former_tenant= is only for a fence with tenants. Add tenant=FUNCTION, or remove it")
    if former is not None and not (accepts_arguments(former, 1) if callable(former) else is_valid_tenant(former)):
        raise UsageError(f"former_tenant= must be {_VALID_NAME}, or a function that takes a conversation's id or None")
    for tool in tools:
        if tenant is UNSET and tool.key is not None:
            raise UsageError(
                f"{tool.name} has a key, so each caller with that key gets the first one's result. If the program has "
                "one customer, write Fence.open(…, tenant=None). If it serves several, write tenant=FUNCTION, which "
                "returns the current customer's id"
            )
        if has_tenants:
            require_shared(tool)


def require_shared(tool: FencedTool) -> None:
    """Locks per tenant would let one tenant's undo erase another's seat. Common ones would stop its rollback."""
    if tool.shared is None and (tool.undo is not None or tool.resource is not None):
        raise UsageError(
            f"{tool.name} needs shared=, because the fence has tenants. Add shared=False to its decorator if each "
            "tenant has data of its own, or shared=True if two tenants can change the same thing, such as a seat"
        )


def require_valid_tenant(option: str, tenant: object) -> None:
    if tenant is not None and not is_valid_tenant(tenant):
        raise UsageError(f"{option} must be {_VALID_NAME}, or None")


def find_current_tenant(function: TenantFunction) -> str:
    """Call it in the caller's context. Raises UsageError."""
    if (undo_tenant := UNDO_TENANT.get()) is not None:
        return undo_tenant
    scope = get_current_scope()
    if scope is None or scope.tenant is None:
        return _ask(function)
    tenant = scope.tenant
    with suppress(UsageError):
        tenant = _ask(function)
    if tenant != scope.tenant:
        raise UsageError(
            "nothing was done, because tenant= names another tenant than that of the enclosing tool, transaction or "
            "carry. Give each tenant its own transaction. In a thread, let tenant= raise or return None instead of a "
            "default"
        )
    return tenant


def _ask(function: TenantFunction) -> str:
    try:
        tenant = function()
    except Exception as error:
        raise UsageError(
            f"nothing was done, because the fence's tenant= raised {type(error).__name__}. Set the current customer "
            "first. For another thread, wrap its target in epochfence.agents.carry(function)"
        ) from error
    if not is_valid_tenant(tenant):
        raise UsageError(
            f"nothing was done, because the fence's tenant= returned no tenant, but a {type(tenant).__name__}. "
            f"It must return {_VALID_NAME} that is not blank"
        )
    return tenant
