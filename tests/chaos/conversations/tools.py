"""The agent's tools, written as the manual shows. Each ingredient of the promise can be left out."""

import time
from collections.abc import Callable
from uuid import uuid4

import httpx

from epochfence.agents import Fence, NotDone, Undo, fenced, is_error_result, is_refusal, this_call
from epochfence.calls.rollback.execution import RollbackExecutor
from epochfence.calls.undoing import rules
from epochfence.calls.undoing.undo_lease import UndoLease
from tests.chaos.conversations import shop

_MARGIN_S = 0.1
"""The log's clock and a process's estimate of it differ a little."""


class DeclinedError(Exception):
    """The payment for a bundle has failed."""


def _item_of(args: dict) -> dict[str, str]:
    return {"item": args["item"]}


def tools_of(
    port: int, timeout_s: float, without: str | None, fence: Callable[[], Fence]
) -> tuple[list[Callable], Callable]:
    """The fenced tools, and a tool with a transaction. `port` is the shop's."""
    settle_s, outer_timeout_s = timeout_s * 2 / 3, timeout_s * 7 / 3
    remembered: dict[str, list] = {}

    async def read_row(args: dict) -> list | None:
        items = await shop.ask(port, do="read", row=args["row"])
        if without != "durable before":
            return items
        remembered[args["item"]] = items
        return None

    async def put_back(undo: Undo) -> None:
        items = remembered.get(undo.args["item"], undo.before)
        if items is not None:
            by_s = time.monotonic() + timeout_s
            await shop.ask(port, do="put", row=undo.args["row"], items=items, by_s=by_s, item=undo.args["item"])

    # The check for a later edit would hide what these two mutants break.
    edit_check = {"recheck": False} if without in ("durable before", "resource") else {"after": _row_after_add(port)}

    def row_of(args: dict) -> str:
        return uuid4().hex if without == "resource" else args["row"]

    @fenced(
        undo=put_back,
        timeout=timeout_s,
        settle=settle_s,
        resource=row_of,
        before=read_row,
        labels=_item_of,
        no_effect=is_refusal,
        **edit_check,
    )
    async def add(row: str, item: str, remark: str) -> str:
        """Add an item to a row."""
        by_s = this_call().deadline_s + settle_s - _MARGIN_S
        return f"added {item} with ticket {await shop.ask(port, do='add', row=row, item=item, by_s=by_s)}."

    @fenced(undo=lambda undo: None, timeout=outer_timeout_s, settle=0, resource=row_of)
    async def add_kit(row: str, item: str, remark: str) -> str:
        """Add both parts of an item."""
        return f"{await add(row, f'{item}-a', remark)} {await add(row, f'{item}-b', remark)}"

    options = {"timeout": timeout_s, "settle": settle_s, "resource": row_of, "before": read_row, "labels": _item_of}

    @fenced(undo=put_back, key=lambda args: args["row"], share_result=True, **options | edit_check)
    async def get_permit(row: str, item: str) -> int:
        """Get the one permit of a district."""
        by_s = this_call().deadline_s + settle_s - _MARGIN_S
        return await shop.ask(port, do="add", row=row, item=item, by_s=by_s)

    async def add_bundle(row: str, item: str, remark: str) -> str:
        """Add both parts of an item and pay, or do nothing."""
        try:
            async with fence().transaction(f"bundle {item}", timeout=outer_timeout_s):
                said = f"{await add(row, f'{item}-a', '')} {await add(row, f'{item}-b', '')}"
                if "old card" in remark:
                    raise DeclinedError
        except (NotDone, DeclinedError, httpx.HTTPStatusError) as error:
            return f"{item} was not bought: {type(error).__name__}"
        return said

    return [add, add_kit, _trip_tool(add, get_permit, outer_timeout_s), get_permit], add_bundle


def _row_after_add(port: int) -> Callable:
    async def row_after_add(undo: Undo) -> list:
        """The arguments do not explain an add, because the shop chooses its ticket."""
        row = await shop.ask(port, do="read", row=undo.args["row"])
        added = [entry for entry in row if entry[0] == undo.args["item"] and entry not in undo.before]
        return [*undo.before, *added[:1]]

    return row_after_add


def _trip_tool(add: Callable, get_permit: Callable, outer_timeout_s: float) -> Callable:
    @fenced(undo=lambda undo: None, timeout=outer_timeout_s, settle=0)
    async def add_trip(row: str, item: str, remark: str) -> str:
        """Add a trip. It needs the permit `row`, which the trips of several conversations share."""
        return await add(f"{item} needs {row} with ticket {await get_permit(row, row)}", f"{item}-b", remark)

    return add_trip


def mail_tools(port: int, timeout_s: float, in_doubt: str) -> list[Callable]:
    """Three tools for backends with keys, with a search that lags, and with neither. Each call has a row of its own."""
    settle_s, lag_s = timeout_s * 2 / 3, timeout_s / 4

    async def send(item: str, **more: bool) -> str:
        call = this_call()
        by_s = call.deadline_s + settle_s - lag_s - _MARGIN_S
        ticket = await shop.ask(port, do="add", row=f"mail {call.idempotency_key}", item=item, by_s=by_s, **more)
        return f"added {item} with ticket {ticket}."

    async def search(call: Undo) -> str | None:
        found = await shop.ask(port, do="search", row=f"mail {call.key}", lag_s=lag_s)
        return next((f"added {item} with ticket {ticket}." for item, ticket in found), None)

    async def call_back(undo: Undo) -> None:
        by_s = time.monotonic() + timeout_s
        await shop.ask(port, do="put", row=f"mail {undo.key}", items=[], by_s=by_s, item=undo.args["item"])

    options = {"undo": call_back, "in_doubt": in_doubt, "timeout": timeout_s, "settle": settle_s, "labels": _item_of}
    options |= {"key": None, "deferred": True}

    @fenced(idempotent=True, no_effect=is_refusal, **options)
    async def mail_with_key(row: str, item: str, remark: str) -> str:
        """Mail an item."""
        return await send(item, once=True)

    @fenced(lookup=search, failed=is_error_result, **options)
    async def mail_with_search(row: str, item: str, remark: str) -> str:
        """Mail an item. It returns its errors."""
        try:
            return await send(item)
        except (OSError, httpx.HTTPError) as error:
            return f"Error: {error!r}"

    @fenced(max_timeout=timeout_s, **options)
    async def mail(row: str, item: str, remark: str) -> str:
        """Mail an item. Its caller leaves early, so a slow call is kept. Its second request may be refused."""
        said = await send(item)
        await shop.ask(port, do="confirm")
        return said

    return [mail_with_key, mail_with_search, mail]


def patch_the_core(without: str | None) -> None:
    """Remove an ingredient that no option removes."""

    async def unrecorded(*_: object) -> bool:
        return True

    if without == "last undo":
        assert callable(rules.schedule_stages)
        rules.schedule_stages = lambda *_: {rules.UndoStage.FINAL: 0}
    if without == "holds":
        hold = RollbackExecutor.acquire_hold
        RollbackExecutor.acquire_hold = lambda executor, success, conversation, _: hold(
            executor, success, conversation, None
        )
    if without == "exclusive undo":
        assert callable(UndoLease.compare_and_append)
        UndoLease.compare_and_append = unrecorded
