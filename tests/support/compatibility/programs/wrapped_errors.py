"""One write, crossed with its client, the wrapping of its error and the declaration.

A program is named `crossed-client-wrapping-declaration`. Each pair of values occurs, and meets each fault.
"""

import http.client
import json
import urllib.request
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import product
from typing import Any, NamedTuple

import httpx
import requests
from twilio.base.exceptions import TwilioRestException

from epochfence import agents
from tests.support.compatibility.app import PROGRAMS, App, Caller, Program, program
from tests.support.compatibility.clients import URL, http_connection, twilio_api, urllib_opener
from tests.support.compatibility.shop import REFUSALS

FAULTS = ("connection_refused", "answer_lost", "504_after_write", "422")


class ApiError(Exception):
    """A hand-written client gives it the backend's response, and an application its own."""

    def __init__(self, status_code: int, response: object = None) -> None:
        self.status_code = status_code
        self.response = response


class BadRequestError(Exception):
    status_code = 400


class OrderError(ValueError):
    pass


def build_headers() -> dict[str, str]:
    return dict.fromkeys(("Reference", "Idempotency-Key"), agents.this_call().idempotency_key)


async def post_with_urllib(app: App) -> str:
    request = urllib.request.Request(f"{URL}/items/order", headers=build_headers(), method="POST")
    return json.load(urllib_opener(app.shop, app.loop).open(request))["id"]


async def post_with_http_client(app: App) -> str:
    connection = http_connection(app.shop, app.loop)
    connection.request("POST", "/items/order", headers=build_headers())
    response = connection.getresponse()
    if response.status >= 400:
        raise ApiError(response.status, response)
    return json.load(response)["id"]


async def post_with_twilio(app: App) -> str:
    return twilio_api(app.shop, app.loop).create("POST", "order", headers=build_headers())["id"]


class Client(NamedTuple):
    style: str
    post: Callable[[App], Awaitable[str]]
    error_class: type[Exception]


CLIENTS = {
    "urllib": Client("plain", post_with_urllib, urllib.request.URLError),
    "http_client": Client("plain", post_with_http_client, http.client.HTTPException),
    "requests": Client("plain", partial(App.create, idempotent=True), requests.RequestException),
    "httpx": Client("async", partial(App.create, idempotent=True), httpx.HTTPError),
    "twilio": Client("plain", post_with_twilio, TwilioRestException),
}
WRAPPINGS = ("from_error", "context", "from_none", "unwrapped")
WRAPPERS = {
    "value_error": ValueError,
    "base_class": OrderError,
    "is_refusal": BadRequestError,
    "undeclared": partial(ApiError, 400),
    "client_class": RuntimeError,
}
"""For each declaration, what the tool raises in place of its client's error."""


def choose_no_effect(declaration: str, client: Client) -> Any:
    if declaration == "is_refusal":
        return agents.is_refusal
    if declaration == "client_class":
        return (client.error_class, RuntimeError)
    return () if declaration == "undeclared" else ValueError


def is_refusal_declared(wrapping: str, declaration: str) -> bool:
    """Whether `no_effect` covers what the tool raises after a refusal."""
    if declaration == "is_refusal":  # it follows only `__cause__`
        return wrapping in ("from_error", "unwrapped")
    if declaration in ("value_error", "base_class"):
        return wrapping != "unwrapped"
    return declaration == "client_class"


def build_crossed(client: Client, wrapping: str, declaration: str, app: App) -> Caller:
    @app.tool(no_effect=choose_no_effect(declaration, client), idempotent=True)
    async def order() -> str:
        try:
            return await client.post(app)
        except (OSError, ApiError, client.error_class) as error:
            wrapper = WRAPPERS[declaration]()
            if wrapping == "from_error":
                raise wrapper from error
            if wrapping == "from_none":
                raise wrapper from None
            if wrapping == "context":
                raise wrapper  # noqa: B904
            raise

    return order


def register_crossed() -> None:
    """The wrappings rotate as in a Latin square, so 25 programs have all pairs of the 100 combinations."""
    for (row, name), (column, declaration) in product(enumerate(CLIENTS), enumerate(WRAPPERS)):
        wrapping = WRAPPINGS[(row + column) % len(WRAPPINGS)]
        PROGRAMS[f"crossed-{name}-{wrapping}-{declaration}"] = Program(
            partial(build_crossed, CLIENTS[name], wrapping, declaration),
            styles=(CLIENTS[name].style,),
            faults=FAULTS,
            in_doubts=("finish" if declaration == "undeclared" or row == column else "undo",),
            raises_on=REFUSALS if is_refusal_declared(wrapping, declaration) else (),
        )


register_crossed()


def checking_status(app: App, build_error: Callable[[Any], Exception], **options: Any) -> Caller:
    """The tool reads the status itself, so no library's error lies behind its own."""

    @app.tool(idempotent=True, **options)
    async def order() -> str:
        response = await app.send("POST", "/items/order", idempotent=True)
        if response.status_code >= 400:
            raise build_error(response)
        return response.json()["id"]

    return order


@program(faults=("504_after_write", "422"), in_doubts=("undo",))
def own_status_constant(app: App) -> Caller:
    return checking_status(app, lambda response: BadRequestError(), no_effect=agents.is_refusal)


@program(faults=("504_after_write", "422"), raises_on=("422",), alerts_on=("504_after_write",))
def own_status_from_backend(app: App) -> Caller:
    return checking_status(
        app, lambda response: ApiError(response.status_code, response), undo=None, no_effect=agents.is_refusal
    )


@program(faults=("504_after_write", "503_for_3s"), in_doubts=("finish",))
def own_status_undeclared(app: App) -> Caller:
    return checking_status(app, lambda response: ApiError(400))
