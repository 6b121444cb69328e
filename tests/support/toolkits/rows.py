"""The faults that each tool meets, and the verdict on each row.

The caller asks for one order, and asks again in its next step unless it has read a success. A row is wrong if the
backend differs from what the caller has read and no alert was sent, or if the order can never be placed.
"""

import asyncio
import re
from typing import NamedTuple

from epochfence import agents
from epochfence.agents.tool_options import find_fenced_tool
from epochfence.testing import MemoryFence, probe_blocking
from tests.support.toolkits.backend import REFUSED_ORDER, Fault

ORDER = "order-7"
RIGHT = "right"
ESCALATED = "escalated"
_RECOVERY_S = 120  # on the virtual clock


class Row(NamedTuple):
    """`offers` is the tool's means of recovery. The faults meet the first write, delete and read."""

    offers: str
    write: Fault | None = None
    delete: Fault | None = None
    read: Fault | None = None

    @property
    def faults(self):
        return {operation: fault for operation, fault in self._asdict().items() if isinstance(fault, Fault)}

    @property
    def may_escalate(self):
        return self.offers == "nothing" and self.write is not Fault.REFUSAL

    def __str__(self):
        return ", ".join([self.offers, *(f"{operation}: {fault}" for operation, fault in self.faults.items())])


_WRITE_FAULTS = (Fault.LOST_ANSWER, Fault.BAD_GATEWAY, Fault.RATE_LIMIT, Fault.REFUSAL)
_OUTAGES = (Fault.LOST_REQUEST, Fault.UNAVAILABLE, Fault.RATE_LIMIT)
ROWS = (
    *(Row(offers, fault) for offers in ("nothing", "undo", "lookup") for fault in _WRITE_FAULTS),
    *(Row("undo", delete=fault) for fault in _OUTAGES),
    *(Row("lookup", write, read=fault) for write in (Fault.LOST_ANSWER, Fault.RATE_LIMIT) for fault in _OUTAGES),
)


def _find_order(arguments):
    return re.search(r"order-\d+", str(dict(arguments)))[0]


def fence_tool(tool, offers, backend, *, declares_failed, **times):
    """Give the tool the options of docs/frameworks/ready-made-tools.md."""

    def count_orders(arguments):
        return backend.orders.count(_find_order(arguments))

    def undo(call):
        if count_orders(call.args) <= call.before:
            return None
        result = tool.delete(_find_order(call.args))
        if tool.drops_status and str(result) != "{}" and "Not Found" not in str(result):
            raise RuntimeError(result)
        return result

    def lookup(call):
        order = _find_order(call.args)
        result = tool.read(order)
        if not re.search(r"""\[\]|\b(ts|S)\\?['"]""", str(result)):
            return result  # no list of orders, so the fence must see that this is an error
        return f"found: {tool.success}" if order in str(result) else None

    options = {
        "nothing": {"undo": None, "in_doubt": "finish"},
        "undo": {"undo": undo, "resource": _find_order, "before": count_orders},
        "lookup": {"undo": None, "in_doubt": "finish", "lookup": lookup},
    }[offers]
    if declares_failed and tool.drops_status:
        options["failed"] = lambda result: tool.success not in str(result)
    elif declares_failed:
        options["failed"] = agents.is_error_result
    else:
        options["failed"] = None
    if offers == "lookup":
        options["settle"] = 10
    decorate = agents.fenced(key=_find_order, refused=lambda result: tool.refusal in str(result), **options | times)
    return decorate(tool.write)


async def judge_row(tool, row, backend, *, declares_failed):
    """Return RIGHT, ESCALATED, or what is wrong."""
    write = fence_tool(tool, row.offers, backend, declares_failed=declares_failed)
    backend.reset()
    for operation, fault in row.faults.items():
        backend.faults[operation].append(fault)

    async def ask(step):
        with fence.step("shop", step=step, tool_call_id=f"call-{step}"):
            try:
                # A caller that blocked in a thread would hold the virtual clock to real speed.
                result = await fence.call_function(find_fenced_tool(write), (), tool.arguments(ORDER))
            except (agents.NotDone, OSError):
                return False
        return tool.success in str(result)

    async with MemoryFence.open([write], tenant=None) as fence:
        for step in (1, 2):
            has_succeeded = await ask(step)
            await asyncio.sleep(_RECOVERY_S)
            if fence.alerts:
                return ESCALATED if row.may_escalate else "escalated without need"
            if len(backend.orders) != int(has_succeeded):
                return (
                    f"told of {'a success' if has_succeeded else 'an error'}, with {len(backend.orders)} in the backend"
                )
            if has_succeeded:
                break
        else:
            return "the error has used up the key"
        if row.delete:
            report = await fence.rollback("shop")
            await asyncio.sleep(_RECOVERY_S)
            if backend.orders or not report.undone:
                return f"told of {len(report.undone)} undone, with {len(backend.orders)} in the backend"
    return "a fault has met no request" if any(backend.faults.values()) else RIGHT


def probe_tool(tool, offers, backend, *, declares_failed):
    return probe_blocking(
        fence_tool(tool, offers, backend, declares_failed=declares_failed, settle=0.1),
        tool.arguments(ORDER),
        observe=backend.orders.copy,
        reset=backend.reset,
        refused=tool.arguments(REFUSED_ORDER),
        other=tool.arguments("order-8"),
        limit=60,
    )
