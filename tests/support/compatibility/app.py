"""What the programs are written with, so that one text serves both styles and both values of `in_doubt`.

In the style "async" a tool is a coroutine function that uses httpx. In the style "plain" the fence gets a plain
function, which uses requests: the methods of `App` then block, so the tool's coroutine ends in a single step.
"""

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Callable
from functools import partial, wraps
from typing import Any, NamedTuple

import httpx
import requests

from epochfence.agents import Fence, Undo, this_call
from tests.support.compatibility.clients import URL, httpx_client, requests_session
from tests.support.compatibility.shop import WRITE_FAULTS, Shop
from tests.support.tool_defaults import fenced_with_defaults

Caller = Callable[..., Awaitable[Any]]

STATUS_ERRORS = (httpx.HTTPStatusError, requests.HTTPError)
HTTP_ERRORS = (httpx.HTTPError, requests.RequestException)


class Program(NamedTuple):
    """`build` defines the tools and returns their caller, which returns the items that it believes stored: "a+b"."""

    build: Callable[["App"], Caller]
    styles: tuple[str, ...] = ("async", "plain")
    faults: tuple[str, ...] = WRITE_FAULTS
    in_doubts: tuple[str, ...] = ("undo", "finish")
    deliveries: int = 1
    """How often its step runs, each time on a new fence."""
    recovers_from: tuple[str, ...] = ()
    """The faults under which its own fallback or retry must give it a result."""
    raises_on: tuple[str, ...] = ()
    """The faults under which its caller must get the refusal that the tool declares, and not `NotDone`."""
    alerts_on: tuple[str, ...] = ()
    """The faults under which it may need an operator, as when its tool has no undo."""
    repeats: str | None = None
    """The option of its step."""


PROGRAMS: dict[str, Program] = {}


def program(**options: Any) -> Callable[[Any], Any]:
    """Add a function to the table. `options` are fields of `Program`."""

    def register(build: Any) -> Any:
        assert build.__name__ not in PROGRAMS
        PROGRAMS[build.__name__] = Program(build, **options)
        return build

    return register


def as_plain(function: Caller) -> Callable[..., Any]:
    @wraps(function)
    def plain(*args: Any, **named: Any) -> Any:
        try:
            function(*args, **named).send(None)
        except StopIteration as end:
            return end.value
        raise AssertionError("a plain function has awaited the event loop")

    plain.__signature__ = inspect.signature(function)
    del plain.__wrapped__  # or the fence could take it for a decorated coroutine function
    return plain


def is_in_worker_thread() -> bool:
    return threading.current_thread() is not threading.main_thread()


async def call_as_host(tool: Callable[..., Any], *args: Any) -> Any:
    """Call a tool as frameworks do: a plain function in a thread. An awaitable result is awaited."""
    if inspect.iscoroutinefunction(tool) or is_in_worker_thread():
        result = tool(*args)
    else:
        result = await asyncio.to_thread(tool, *args)
    return await result if inspect.isawaitable(result) else result


class App:
    fence: Fence

    def __init__(self, shop: Shop, style: str, in_doubt: str) -> None:
        self.tools: list[Any] = []
        self.options: set[str] = set()  # those that any tool sets
        self.shop = shop
        self._style = style
        self._in_doubt = in_doubt
        self.loop = asyncio.get_running_loop()

    def tool(self, **options: Any) -> Callable[[Any], Caller]:
        """`@fenced`, with the row's style and `in_doubt`. The default undo is `delete`."""
        self.options.update(name for name, value in options.items() if value)
        options = {"undo": self.delete, "in_doubt": self._in_doubt, **options}
        options = {name: self._in_style(value) for name, value in options.items()}

        def decorate(function: Any) -> Caller:
            tool = fenced_with_defaults(**options)(self._in_style(function))
            self.tools.append(tool)
            return partial(call_as_host, tool)

        return decorate

    def simple_tool(self, item: str = "order", **options: Any) -> Caller:
        """A tool that stores one item with one request."""

        async def store() -> str:
            return await self.create(item, idempotent=options.get("idempotent", False))

        return self.tool(name=item, **options)(store)

    def _in_style(self, value: Any) -> Any:
        return as_plain(value) if self._style == "plain" and inspect.iscoroutinefunction(value) else value

    async def delete(self, undo: Undo) -> None:
        self.shop.delete(undo.key)

    async def find(self, call: Undo) -> str | None:
        return self.shop.find(call.key)

    async def send(self, method: str, path: str, *, idempotent: bool = False, key: str = "") -> Any:
        """The library's response, whatever its status."""
        headers = {"Reference": key or this_call().idempotency_key}
        if idempotent:
            headers["Idempotency-Key"] = headers["Reference"]
        if is_in_worker_thread():
            return requests_session(self.shop, self.loop).request(method, URL + path, headers=headers)
        return await httpx_client(self.shop).request(method, URL + path, headers=headers)

    async def request(self, method: str, path: str, **options: Any) -> dict[str, Any]:
        """The body of a successful response."""
        response = await self.send(method, path, **options)
        response.raise_for_status()
        return response.json()

    async def create(self, item: str = "order", **options: Any) -> str:
        return (await self.request("POST", f"/items/{item}", **options))["id"]

    async def sleep(self, seconds: float) -> None:
        if is_in_worker_thread():
            asyncio.run_coroutine_threadsafe(asyncio.sleep(seconds), self.loop).result()
        else:
            await asyncio.sleep(seconds)

    def now_s(self) -> float:
        return self.loop.time()
