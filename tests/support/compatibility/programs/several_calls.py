"""Inner calls, transactions, and callers that repeat or stop waiting."""

import asyncio

from epochfence.agents import NotDone
from tests.support.compatibility.app import App, Caller, program
from tests.support.compatibility.shop import WRITE_FAULTS

PROMPT_FAULTS = tuple(fault for fault in WRITE_FAULTS if fault != "answer_late")
"""These end an inner call before its outer call's deadline."""
TRANSIENT_FAULTS = tuple(fault for fault in WRITE_FAULTS if fault != "422")


def with_optional_order(app: App, **options) -> Caller:
    order = app.simple_tool(**options)

    @app.tool(**options)
    async def checkout() -> str:
        await app.create("cart")
        try:
            await order()
        except NotDone:
            return "cart"
        return "cart+order"

    return checkout


@program(recovers_from=PROMPT_FAULTS)
def inner_failure_caught(app: App) -> Caller:
    return with_optional_order(app)


@program(recovers_from=PROMPT_FAULTS)
def inner_failure_caught_on_resource(app: App) -> Caller:
    return with_optional_order(app, resource=lambda args: "customer/7")


@program()
def inner_failure_raised(app: App) -> Caller:
    cart = app.simple_tool("cart")
    order = app.simple_tool(idempotent=True)

    @app.tool(undo=lambda undo: None, idempotent=True)
    async def checkout() -> str:
        return f"{await cart()}+{await order()}"

    return checkout


@program()
def outer_fails_after_inner(app: App) -> Caller:
    cart = app.simple_tool("cart")

    @app.tool(idempotent=True)
    async def checkout() -> str:
        return f"{await cart()}+{await app.create(idempotent=True)}"

    return checkout


@program()
def transaction(app: App) -> Caller:
    cart = app.simple_tool("cart")
    order = app.simple_tool(idempotent=True)

    async def caller():
        async with app.fence.transaction("checkout-7"):
            return f"{await cart()}+{await order()}"

    return caller


@program(recovers_from=TRANSIENT_FAULTS)
def caller_retries_by_key(app: App) -> Caller:
    order = app.simple_tool(key=lambda args: 7)

    async def caller():
        try:
            return await order()
        except NotDone:
            await asyncio.sleep(1)
            return await order()

    return caller


@program(recovers_from=TRANSIENT_FAULTS)
def double_click(app: App) -> Caller:
    order = app.simple_tool(key=lambda args: 7, idempotent=True)

    async def caller():
        results = await asyncio.gather(order(), order(), return_exceptions=True)
        if "order" not in results:
            raise results[0]
        return "order"

    return caller


@program(repeats="same")
def caller_times_out_and_repeats(app: App) -> Caller:
    order = app.simple_tool(lookup=app.find, settle=10)

    async def caller():
        try:
            return await asyncio.wait_for(order(), 2)
        except TimeoutError:
            return await order()

    return caller
