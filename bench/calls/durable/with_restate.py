"""A lane as a handler of Restate, on one node with its default storage. With `ingress`, each step is a request."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import restate

from bench.calls.durable import http_lanes, lanes

# The network is this process's own, so all ports are free.
_NODE, _ADMIN, _INGRESS, _SERVICE = 5122, 9070, 8080, 9080
_CONFIG = f"""
disable-telemetry = true
listen-mode = "tcp"
bind-ip = "{lanes.LOOPBACK}"
bind-address = "{lanes.LOOPBACK}:{_NODE}"
advertised-host = "{lanes.LOOPBACK}"
admin = {{ bind-address = "{lanes.LOOPBACK}:{_ADMIN}", disable-web-ui = true }}
ingress = {{ bind-address = "{lanes.LOOPBACK}:{_INGRESS}" }}
"""

service = restate.Service("bench")
_waiters = ThreadPoolExecutor(lanes.AT_ONCE)


@service.handler()
async def workflow(context: restate.Context, name: str) -> int:
    """A lane."""
    steps = 1
    while await context.run_typed("step", lanes.tool, lane=name):
        steps += 1
    return steps


@service.handler()
async def step(context: restate.Context, name: str) -> bool:
    """One step of a lane."""
    return await context.run_typed("step", lanes.tool, lane=name)


@service.handler()
async def ping(context: restate.Context, name: str) -> str:
    """Shows that the ingress knows the service."""
    return name


async def _run_through_ingress(name: str) -> int:
    def build(number: int) -> tuple[str, object]:
        return f"POST /bench/step HTTP/1.1\r\nIdempotency-Key: {name}-{number}", name

    return await http_lanes.run_lane(_INGRESS, build, bool)


async def _post(port: int, path: str, body: Any) -> Any:
    request = Request(
        f"http://{lanes.LOOPBACK}:{port}{path}", json.dumps(body).encode(), {"content-type": "application/json"}
    )
    return await asyncio.wrap_future(_waiters.submit(lambda: json.load(urlopen(request))))


@asynccontextmanager
async def started() -> AsyncIterator[lanes.Lane]:
    """The server, and the service that it calls."""
    Path("restate.toml").write_text(_CONFIG)
    await asyncio.create_subprocess_exec("restate-server", "--no-logo", "--config-file", "restate.toml")
    serving = asyncio.create_task(restate.serve(restate.app([service]), host=lanes.LOOPBACK, port=_SERVICE))
    await lanes.when_ready(lambda: _post(_ADMIN, "/deployments", {"uri": f"http://{lanes.LOOPBACK}:{_SERVICE}"}))
    if sys.argv[2:] == ["ingress"]:
        await lanes.when_ready(lambda: _post(_INGRESS, "/bench/ping", "ping"))
        yield _run_through_ingress
    else:
        yield lambda name: lanes.when_ready(lambda: _post(_INGRESS, "/bench/workflow", name))
    serving.cancel()


if __name__ == "__main__":
    lanes.main(started())
