"""Start the clients and the web server, and stop them in the order that loses no work.

1. On a signal, the web server takes no new request, and waits for those that are open.
2. The gateway starts no more tools, and waits for the running ones, so that their results reach the log.
3. The compensator runs the undos that are due.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, aclosing, contextmanager
from dataclasses import dataclass
from typing import TypeVar

import uvicorn

from epochfence.calls.monitoring.log_probe import LogProbe
from epochfence.clients.compensator import Compensator
from epochfence.clients.connections.opening import connect
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.gateway import ToolGateway
from epochfence.clients.planner import Planner
from epochfence.clients.tool_errors.returned_errors import is_error_result
from epochfence.serving.api import create_app
from epochfence.serving.config import ServeConfig
from epochfence.serving.guard import MAX_WAITING_REQUESTS
from epochfence.serving.journals import OpenJournal, claim_tools
from epochfence.serving.planning import HttpPlanner
from epochfence.serving.sender import Sender
from epochfence.serving.status import ServerStatus
from epochfence.serving.tool_requests import HttpTool
from epochfence.settings import Settings
from epochfence.system.tasks import cancel_and_wait

Run = TypeVar("Run")
Value = TypeVar("Value")

MAX_CONNECTIONS = 2 * MAX_WAITING_REQUESTS
_REQUESTS_PER_TOOL = 256
_GRACE_S = 10
_POLL_S = 0.1


@dataclass(frozen=True)
class ServeOptions:
    config: ServeConfig
    journal: OpenJournal
    name: str
    is_journal_new: bool
    listener: socket.socket | None
    token: str


class _WebServer(uvicorn.Server):
    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave the signals to the command, which must stop the clients too."""
        yield


async def serve(
    settings: Settings,
    options: ServeOptions,
    status: ServerStatus,
    should_stop: Callable[[], bool],
    on_ready: Callable[[], None],
) -> None:
    config, journal = options.config, options.journal.journal
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        connection = await enter(connect(settings))
        await claim_tools(connection, config.runner, config.tools, options.journal.id, force=options.is_journal_new)
        sender = await enter(aclosing(Sender()))
        planner = await enter(aclosing(HttpPlanner(connection, await enter(Planner(connection, "serve")), config)))
        tools = {name: HttpTool(tool, sender, planner.find_traceparent) for name, tool in config.tools.items()}
        compensator = Compensator(
            connection,
            {name: _count(tool.undo, status, name, "undo") for name, tool in tools.items()},
            journal=journal,
            name=options.name,
            settle_ms={name: round(tool.settle_s * 1000) for name, tool in config.tools.items()},
            grace_ms=_GRACE_S * 1000,
        )
        gateway = ToolGateway(
            connection,
            {name: _count(tool.run, status, name, "run") for name, tool in tools.items()},
            journal=journal,
            runner=config.runner,
            name=options.name,
            concurrency=_REQUESTS_PER_TOOL * len(tools),
            concurrency_per_tool=_REQUESTS_PER_TOOL,
            failed=is_error_result,
        )
        await enter(compensator)
        await enter(gateway)
        probe = LogProbe(connection, compensator.until_current)
        stack.push_async_callback(cancel_and_wait, [asyncio.create_task(probe.run())])
        if options.listener is not None:
            web_server = _create_web_server(create_app(planner, options.token, status))
            stack.push_async_callback(_stop, web_server, asyncio.create_task(web_server.serve([options.listener])))
        status.find_problem = lambda: "it is stopping" if should_stop() else probe.problem
        on_ready()
        beat_and_check = status.with_heartbeat(should_stop)
        while not beat_and_check():
            await asyncio.sleep(_POLL_S)


def _create_web_server(app: Callable[..., Awaitable[None]]) -> _WebServer:
    """There is no access log, because ids and tenants may be customers' data."""
    config = uvicorn.Config(app, lifespan="off", ws="none", log_level="warning", access_log=False)
    config.limit_concurrency = MAX_CONNECTIONS
    config.timeout_graceful_shutdown = _GRACE_S
    return _WebServer(config)


async def _stop(web_server: _WebServer, serving: "asyncio.Task[None]") -> None:
    web_server.should_exit = True
    await serving


def _count(
    function: Callable[[Run], Awaitable[Value]], status: ServerStatus, tool: str, kind: str
) -> Callable[[Run], Awaitable[Value]]:
    async def run_and_count(run: Run) -> Value:
        result = "error"
        try:
            value = await function(run)
            result = "ok"
            return value
        except NoEffect:
            result = "no_effect"
            raise
        finally:
            status.tool_requests[tool, kind, result] += 1

    return run_and_count
