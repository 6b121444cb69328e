"""Decorators, forgotten awaits and generators: functions that may return before their work has run.

Such work may run outside its call, where `this_call()` raises. So these tools name their record by a fixed key.
"""

import asyncio
from functools import partial, wraps

from pydantic import validate_call

from tests.support.compatibility.app import HTTP_ERRORS, App, Caller, as_plain, program
from tests.support.compatibility.shop import BASIC_FAULTS

KEY = "order-7"
async_program = program(styles=("async",), faults=BASIC_FAULTS, deliveries=2)
plain_program = program(styles=("plain",), faults=BASIC_FAULTS, deliveries=2)


def tool_of(app: App):
    return app.tool(undo=lambda undo: app.shop.delete(KEY))


def traced(function):
    @wraps(function)
    def wrapper(*args, **named):
        return function(*args, **named)

    return wrapper


@async_program
def async_under_plain_decorator(app: App) -> Caller:
    @tool_of(app)
    @traced
    async def order() -> str:
        return await app.create(key=KEY)

    return order


@async_program
def async_under_validate_call(app: App) -> Caller:
    @tool_of(app)
    @validate_call
    async def order(item: str) -> str:
        return await app.create(item, key=KEY)

    return partial(order, "order")


@async_program
def plain_under_async_decorator(app: App) -> Caller:
    def offloaded(function):
        @wraps(function)
        async def wrapper():
            return await asyncio.to_thread(function)

        return wrapper

    @tool_of(app)
    @offloaded
    def order() -> str:
        return as_plain(app.create)(key=KEY)

    return order


@plain_program
def async_under_blocking_decorator(app: App) -> Caller:
    def blocking(function):
        return wraps(function)(as_plain(function))

    @tool_of(app)
    @blocking
    async def order() -> str:
        return await app.create(key=KEY)

    return order


@program(recovers_from=("connection_refused", "request_lost", "answer_lost", "504_after_write", "429"))
def under_retry_decorator(app: App) -> Caller:
    def retried(function):
        @wraps(function)
        async def wrapper():
            try:
                return await function()
            except HTTP_ERRORS:
                await app.sleep(1)
                return await function()

        return wrapper

    @app.tool(idempotent=True)
    @retried
    async def order() -> str:
        return await app.create(idempotent=True)

    return order


@async_program
def decorated_undo_and_lookup(app: App) -> Caller:
    return app.simple_tool(undo=traced(app.delete), lookup=traced(app.find), settle=10)


@async_program
def forgotten_await(app: App) -> Caller:
    @tool_of(app)
    async def order() -> str:
        return app.create(key=KEY)

    return order


@async_program
def forgotten_await_in_dict(app: App) -> Caller:
    @tool_of(app)
    async def order():
        return {"id": app.create(key=KEY)}

    async def caller():
        await order()
        return "order"

    return caller


@async_program
def forgotten_await_in_undo(app: App) -> Caller:
    async def undo(call):
        return app.delete(call)

    return app.simple_tool(undo=undo)


@async_program
def forgotten_await_in_lookup(app: App) -> Caller:
    async def lookup(call):
        return app.find(call)

    return app.simple_tool(lookup=lookup, settle=10)


@plain_program
def returns_coroutine(app: App) -> Caller:
    @tool_of(app)
    def order():
        return app.create(key=KEY)

    return order


@async_program
def returns_task(app: App) -> Caller:
    @tool_of(app)
    async def order():
        return asyncio.create_task(app.create(key=KEY))

    return order


def joining(tool: Caller) -> Caller:
    async def caller():
        return await asyncio.to_thread("+".join, await tool())

    return caller


@plain_program
def generator_under_decorator(app: App) -> Caller:
    @tool_of(app)
    @traced
    def order():
        yield as_plain(app.create)(key=KEY)

    return joining(order)


@async_program
def async_generator_under_decorator(app: App) -> Caller:
    @tool_of(app)
    @traced
    async def order():
        yield await app.create(key=KEY)

    async def caller():
        return "+".join([item async for item in await order()])

    return caller


@plain_program
def writes_in_generator_expression(app: App) -> Caller:
    @tool_of(app)
    def order():
        return (as_plain(app.create)(item, key=KEY) for item in ["order"])

    return joining(order)


@program()
def generator_over_finished_work(app: App) -> Caller:
    @app.tool()
    async def order():
        created = [await app.create()]
        return (item.lower() for item in created)

    return joining(order)
