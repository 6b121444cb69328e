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
from epochfence.audit.console.dashboard import LogFollower
from epochfence.audit.console.filters import Query
from epochfence.audit.console.pages import NotFoundError, PageRenderer
from epochfence.audit.export_reading import get_live_log
from epochfence.audit.live_sources import FileSource
from epochfence.errors import EpochfenceError, UsageError
from epochfence.system.threads import run_in_thread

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
_FILTERED_PAGES = {"/": "./", "/find": "find", "/waiting": "waiting", "/overdue": "overdue"}
_AUTH_CHALLENGE = {"WWW-Authenticate": 'Basic realm="epochfence", charset="UTF-8"'}


class Console:
    def __init__(
        self, pages: PageRenderer, follower: LogFollower, open_log: Callable[[], LogSource], access: AccessRules
    ) -> None:
        self._pages = pages
        self._open_log = open_log
        self._access = access
        self._follower = follower
        self._memory_routes = {
            "/": pages.render_dashboard,
            "/waiting": pages.render_escalated,
            "/overdue": pages.render_overdue,
        }
        self._log_routes: dict[str, Callable[[Callable[[], LogSource], Query], str]] = {
            "/find": lambda _, query: pages.render_search(query),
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
            page = self._pages.render_error(str(error), query, _FILTERED_PAGES.get(path))
            return HTMLResponse(page, _to_http_status(error), _SECURITY_HEADERS)

    async def _render_page(self, path: str, query: Query) -> str:
        """Return a page's HTML. Pages that read the log have their own threads, and cannot delay the others."""
        if path in self._memory_routes:
            return await run_in_thread(self._memory_routes[path], query)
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
        return self._log_routes[path](self._get_log, query)

    def _get_log(self) -> LogSource:
        """A thread keeps its connection to a cluster. A file is opened for each request, since it may be replaced."""
        replaced_at_ms = self._follower.replaced_at_ms
        kept: tuple[LogSource, int | None] | None = getattr(self._thread_local, "log", None)
        if kept is not None and kept[1] == replaced_at_ms:
            return kept[0]
        log = self._open_log()
        if not isinstance(get_live_log(log), FileSource):
            self._thread_local.log = log, replaced_at_ms
        return log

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
