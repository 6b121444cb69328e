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

from epochfence.audit.archive import LogSource
from epochfence.audit.console.access import AccessRules
from epochfence.audit.console.pages import NotFoundError, PageRenderer, Query
from epochfence.errors import EpochfenceError, UsageError

_READER_THREADS = 2
_MAX_PENDING_READS = 16
"""Limit on running plus queued log reads. Further requests get a 503."""
_SECURITY_HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "frame-ancestors 'none'",  # each page sets the other directives itself
    "Cross-Origin-Opener-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
_AUTH_CHALLENGE = {"WWW-Authenticate": 'Basic realm="epochfence", charset="UTF-8"'}


class Console:
    def __init__(self, pages: PageRenderer, open_log: Callable[[], LogSource], access: AccessRules) -> None:
        self._pages = pages
        self._open_log = open_log
        self._access = access
        self._memory_routes = {"/": pages.render_dashboard, "/waiting": pages.render_escalated}
        self._log_routes = {
            "/find": pages.render_search,
            "/conversation": pages.render_conversation,
            "/call": pages.render_call,
        }
        self._executor = ThreadPoolExecutor(_READER_THREADS, "epochfence-console")
        self._thread_local = threading.local()
        self._pending_reads = 0
        self.app = Starlette(routes=[Route("/{path:path}", self._handle_request)])

    async def _handle_request(self, request: Request) -> Response:
        denial = self._access.check_request(request.headers)
        if denial is not None:
            status, reason = denial
            challenge = _AUTH_CHALLENGE if status is HTTPStatus.UNAUTHORIZED else {}
            return PlainTextResponse(f"{reason}\n", status, _SECURITY_HEADERS | challenge)
        path = f"/{request.path_params['path']}"
        query = dict(request.query_params)
        try:
            return HTMLResponse(await self._render_page(path, query), headers=_SECURITY_HEADERS)
        except EpochfenceError as error:
            page = self._pages.render_error(str(error), query, is_search=path == "/find")
            return HTMLResponse(page, _to_http_status(error), _SECURITY_HEADERS)

    async def _render_page(self, path: str, query: Query) -> str:
        """Return a page's HTML. Pages that read the log block, so they are rendered in the thread pool."""
        if path in self._memory_routes:
            return self._memory_routes[path](query)
        if path not in self._log_routes:
            raise NotFoundError("there is no such page")
        if self._pending_reads >= _MAX_PENDING_READS:
            raise EpochfenceError("the console is busy with other searches: try again")
        self._pending_reads += 1
        try:
            return await asyncio.get_running_loop().run_in_executor(self._executor, self._render_from_log, path, query)
        finally:
            self._pending_reads -= 1

    def _render_from_log(self, path: str, query: Query) -> str:
        if not hasattr(self._thread_local, "log"):
            self._thread_local.log = self._open_log()
        return self._log_routes[path](self._thread_local.log, query)

    def serve(self, listener: socket.socket, should_stop: Callable[[], bool], on_ready: Callable[[], None]) -> None:
        """Serve until SIGINT or SIGTERM. The access log is off, because search queries may contain customer data."""

        class ReadyServer(uvicorn.Server):
            async def main_loop(self) -> None:
                on_ready()
                if not should_stop():  # a signal may come before the server has set its own handlers
                    await super().main_loop()

        config = uvicorn.Config(self.app, lifespan="off", ws="none", log_level="warning", access_log=False)
        config.timeout_graceful_shutdown = 2
        try:
            ReadyServer(config).run([listener])
        finally:
            self._executor.shutdown(wait=False, cancel_futures=True)


def _to_http_status(error: EpochfenceError) -> HTTPStatus:
    if isinstance(error, NotFoundError):
        return HTTPStatus.NOT_FOUND
    if isinstance(error, UsageError):
        return HTTPStatus.BAD_REQUEST
    return HTTPStatus.SERVICE_UNAVAILABLE
