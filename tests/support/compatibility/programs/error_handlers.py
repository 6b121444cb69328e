"""Callers that read an error and fall back to a voucher. A redelivered step must take the same branch."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from pydantic import SecretStr
from pydantic_ai import ModelRetry

from epochfence import agents
from tests.support.compatibility.app import HTTP_ERRORS, STATUS_ERRORS, App, Caller, program
from tests.support.compatibility.shop import BASIC_FAULTS, IN_DOUBT_FAULTS, READ_FAULTS, REFUSALS

handles_refusal = partial(program, faults=BASIC_FAULTS, deliveries=2, recovers_from=("422",))


class DeclinedError(Exception):
    def __init__(self, *, code: str) -> None:
        super().__init__(f"declined: {code}")
        self.code = code


@dataclass
class InvalidError(Exception):
    status: int
    details: dict[str, str]


class SdkError(Exception):
    """One class for every status, as in many SDKs."""

    def __init__(self, status: int) -> None:
        super().__init__(f"HTTP {status}")
        self.status = status


class Client:
    """An object that holds no value."""


def with_fallback(app: App, tool: Caller, caught: Any, applies: Callable[[Any], bool]) -> Caller:
    voucher = app.simple_tool("voucher")

    async def caller():
        try:
            return await tool()
        except caught as error:
            if not applies(error):
                raise
            return await voucher()

    return caller


async def create_or_raise(app: App, error_for: Callable[[Any], Exception]) -> str:
    """Translate a 4xx response into the author's exception."""
    try:
        return await app.create()
    except STATUS_ERRORS as error:
        if error.response.status_code >= 500:
            raise
        raise error_for(error.response) from error


def declining(app: App, argument: Any, **options) -> Caller:
    @app.tool(no_effect=DeclinedError, **options)
    async def order(using) -> str:
        return await create_or_raise(app, lambda response: DeclinedError(code=response.json()["error"]))

    return with_fallback(app, partial(order, argument), DeclinedError, lambda error: error.code == "sold_out")


@handles_refusal()
def reads_field(app: App) -> Caller:
    return declining(app, "card")


@handles_refusal()
def reads_field_beside_unlogged_client(app: App) -> Caller:
    return declining(app, Client(), unlogged="using")


@handles_refusal(styles=("async",))
def reads_field_beside_secret(app: App) -> Caller:
    return declining(app, SecretStr("4242424242424242"))


@handles_refusal()
def reads_dataclass_error(app: App) -> Caller:
    @app.tool(no_effect=InvalidError)
    async def order() -> str:
        return await create_or_raise(app, lambda response: InvalidError(response.status_code, response.json()))

    return with_fallback(app, order, InvalidError, lambda error: error.details["error"] == "sold_out")


@handles_refusal()
def reads_message_beside_unlogged_client(app: App) -> Caller:
    @app.tool(no_effect=ValueError, unlogged="client")
    async def order(client) -> str:
        return await create_or_raise(app, lambda response: ValueError(response.json()["error"]))

    return with_fallback(app, partial(order, Client()), ValueError, lambda error: "sold_out" in str(error))


@handles_refusal()
def reads_response_status(app: App) -> Caller:
    order = app.simple_tool(no_effect=STATUS_ERRORS)
    return with_fallback(app, order, STATUS_ERRORS, lambda error: error.response.status_code == 422)


@handles_refusal()
def reads_response_body(app: App) -> Caller:
    order = app.simple_tool(no_effect=agents.is_refusal)
    return with_fallback(app, order, STATUS_ERRORS, lambda error: error.response.json()["error"] == "sold_out")


@program(faults=BASIC_FAULTS, deliveries=2, recovers_from=BASIC_FAULTS)
def catches_not_done(app: App) -> Caller:
    return with_fallback(app, app.simple_tool(), agents.NotDone, lambda error: not error.is_under_way)


@handles_refusal()
def returns_error_as_value(app: App) -> Caller:
    voucher = app.simple_tool("voucher")

    @app.tool(refused=lambda result: "error" in result)
    async def order() -> dict[str, str]:
        response = await app.send("POST", "/items/order")
        if response.status_code >= 500:
            response.raise_for_status()
        return response.json()

    async def caller():
        return (await order()).get("id") or await voucher()

    return caller


@program(faults=READ_FAULTS)
def undeclared_sdk_error(app: App) -> Caller:
    @app.tool(idempotent=True)
    async def order() -> str:
        for method in ("POST", "GET"):
            response = await app.send(method, "/items/order", idempotent=True)
            if response.status_code >= 400:
                raise SdkError(response.status_code)
        return response.json()["id"]

    return order


def raising_after_failed_read(app: App, declared: type[Exception]) -> Caller:
    @app.tool(undo=None, no_effect=declared)
    async def order() -> str:
        try:
            await app.request("GET", "/prices/order")
        except HTTP_ERRORS as error:
            raise declared("the price is unknown, so nothing was ordered") from error
        return await app.create()

    return with_fallback(app, order, declared, lambda error: "price" in str(error))


@program(
    faults=READ_FAULTS, recovers_from=("read_404", "read_429", "read_timeout"), alerts_on=(*IN_DOUBT_FAULTS, "422")
)
def model_retry_after_failed_read(app: App) -> Caller:
    return raising_after_failed_read(app, ModelRetry)


@program(
    faults=READ_FAULTS, recovers_from=("read_404", "read_429"), alerts_on=(*IN_DOUBT_FAULTS, "422", "read_timeout")
)
def value_error_after_failed_read(app: App) -> Caller:
    return raising_after_failed_read(app, ValueError)


@program(raises_on=REFUSALS)
def value_error_after_failed_write(app: App) -> Caller:
    @app.tool(no_effect=ValueError)
    async def order() -> str:
        try:
            return await app.create()
        except HTTP_ERRORS as error:
            raise ValueError("the order has failed") from error

    return order
