"""The console's HTTP server. It only handles GET and HEAD, and never writes to the log."""

import asyncio
import socket
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus

import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import HTMLResponse, PlainTextResponse, Response
from starlette.routing import Route

from epochfence.audit.archive import Archive
from epochfence.console.access import AccessRules
from epochfence.console.pages import NotFoundError, Pages, Query
from epochfence.errors import EpochfenceError, UsageError

_READERS = 2
_MOST_READINGS = 16
"""Limit on running plus queued log reads. Further requests get a 503."""
_HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "frame-ancestors 'none'",  # each page sets the other directives itself
    "Cross-Origin-Opener-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
_ASKS_FOR_TOKEN = {"WWW-Authenticate": 'Basic realm="epochfence", charset="UTF-8"'}


class Console:
    """The web application. `app` is its ASGI entry point."""

    def __init__(self, pages: Pages, open_archive: Callable[[], Archive], access: AccessRules) -> None:
        self._pages = pages
        self._open_archive = open_archive
        self._access = access
        self._of_memory = {"/": pages.first, "/waiting": pages.waiting}
        self._of_log = {"/find": pages.find, "/conversation": pages.conversation, "/call": pages.call}
        self._readers = ThreadPoolExecutor(_READERS, "epochfence-console")
        self._of_thread = threading.local()
        self._readings = 0
        self.app = Starlette(routes=[Route("/{path:path}", self._answer)])

    async def _answer(self, request: Request) -> Response:
        refusal = self._access.refusal(request.headers)
        if refusal is not None:
            status, why = refusal
            headers = _HEADERS
            if status is HTTPStatus.UNAUTHORIZED:
                headers = _HEADERS | _ASKS_FOR_TOKEN
            return PlainTextResponse(f"{why}\n", status, headers)
        path = f"/{request.path_params['path']}"
        query = dict(request.query_params)
        try:
            return HTMLResponse(await self._page(path, query), headers=_HEADERS)
        except EpochfenceError as error:
            page = self._pages.message(str(error), query, is_search=path == "/find")
            return HTMLResponse(page, _status_of(error), _HEADERS)

    async def _page(self, path: str, query: Query) -> str:
        """Return a page's HTML. Pages that read the log block, so they are rendered in the thread pool."""
        if path in self._of_memory:
            return self._of_memory[path](query)
        if path not in self._of_log:
            raise NotFoundError("there is no such page")
        if self._readings >= _MOST_READINGS:
            raise EpochfenceError("the console is busy with other searches: try again")
        self._readings += 1
        try:
            return await asyncio.get_running_loop().run_in_executor(self._readers, self._read, path, query)
        finally:
            self._readings -= 1

    def _read(self, path: str, query: Query) -> str:
        """Render a page with this thread's own log reader (`Archive`), opening it on first use."""
        if not hasattr(self._of_thread, "archive"):
            self._of_thread.archive = self._open_archive()
        return self._of_log[path](self._of_thread.archive, query)

    def serve(self, listener: socket.socket, stopping: Callable[[], bool], when_ready: Callable[[], None]) -> None:
        """Serve until SIGINT or SIGTERM. The access log is off, because search queries may contain customer data."""

        class ReadyServer(uvicorn.Server):
            async def main_loop(self) -> None:
                when_ready()
                if not stopping():  # a signal may come before the server has set its own handlers
                    await super().main_loop()

        config = uvicorn.Config(self.app, lifespan="off", ws="none", log_level="warning", access_log=False)
        config.timeout_graceful_shutdown = 2
        try:
            ReadyServer(config).run([listener])
        finally:
            self._readers.shutdown(wait=False, cancel_futures=True)


def _status_of(error: EpochfenceError) -> HTTPStatus:
    if isinstance(error, NotFoundError):
        return HTTPStatus.NOT_FOUND
    if isinstance(error, UsageError):
        return HTTPStatus.BAD_REQUEST
    return HTTPStatus.SERVICE_UNAVAILABLE
