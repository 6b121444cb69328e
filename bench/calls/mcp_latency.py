"""How long a client waits for a tool: from the server itself, through `epochfence mcp` without a fence, and fenced.

The server answers at once, so the figures are what the proxy adds. The log is a file that is deleted afterwards. It
prints a table of milliseconds:

    python -m bench.calls.mcp_latency [--calls 500] [--bootstrap-servers HOST:PORT]
"""

import argparse
import itertools
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import epochfence
from bench.calls.client_latency import quantiles
from bench.harness import machine
from bench.harness.report import Cell, count, figure, positive, table
from epochfence.mcp_proxy.state_directory import DaemonFiles

_WARM_UP = 50
_TURN = 10
_THIS = Path(epochfence.__file__).parents[1]
_CONFIG = """[server]
name = "bench"
command = {command}
other_tools = "pass"
[tools.fenced]
undo = "undo"
"""


def server() -> None:
    """An MCP server whose tools do nothing."""
    for line in sys.stdin:
        message = json.loads(line)
        if "id" in message:
            greeting = {"protocolVersion": "2025-06-18", "capabilities": {"tools": {}}, "serverInfo": {"name": "bench"}}
            done = {"content": [{"type": "text", "text": "done"}]}
            result = greeting if message["method"] == "initialize" else done
            print(json.dumps({"jsonrpc": "2.0", "id": message["id"], "result": result}), flush=True)


def times_s(command: Sequence[str], tool: str, environment: dict[str, str]) -> Generator[float, None, None]:
    """Start a client, and yield the time of one call after the other."""
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment) as client:
        assert client.stdin is not None
        assert client.stdout is not None
        for number in itertools.count():
            method = "tools/call" if number else "initialize"
            params = {"name": tool, "arguments": {"number": number}} if number else {"protocolVersion": "2025-06-18"}
            line = json.dumps({"jsonrpc": "2.0", "id": number, "method": method, "params": params}).encode() + b"\n"
            before = time.perf_counter()
            client.stdin.write(line)
            client.stdin.flush()
            answer = client.stdout.readline()
            took_s = time.perf_counter() - before
            assert b'"result"' in answer, answer
            assert b"isError" not in answer, answer
            if number >= _WARM_UP:
                yield took_s


@contextmanager
def clients(bootstrap: str | None) -> Iterator[dict[str, Iterator[float]]]:
    """The three clients by what they call."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        stack.callback(_end_daemons, Path(folder))
        config = Path(folder) / "fence.toml"
        bare = [sys.executable, "-m", "bench.calls.mcp_latency", "--server"]
        config.write_text(_CONFIG.format(command=json.dumps(["env", f"PYTHONPATH={_THIS}", *bare])))
        log = {"EPOCHFENCE_BOOTSTRAP_SERVERS": bootstrap} if bootstrap else {"EPOCHFENCE_LOG": f"file:{folder}/log"}
        environment = {**os.environ, **log, "XDG_STATE_HOME": folder, "PYTHONPATH": str(_THIS)}
        proxy = [sys.executable, "-m", "epochfence", "mcp", str(config)]
        started = {
            "the server itself": times_s(bare, "free", dict(os.environ)),
            "a tool that is not fenced": times_s(proxy, "free", environment),
            "a fenced tool": times_s(proxy, "fenced", environment),
        }
        yield {name: stack.enter_context(closing(client)) for name, client in started.items()}


def measure(calls: int, bootstrap: str | None) -> dict[str, dict[str, float]]:
    """The three waits in ms with their quantiles. All clients take turns after a few calls."""
    with clients(bootstrap) as started:
        took_s: dict[str, list[float]] = {name: [] for name in started}
        for done in range(0, calls, _TURN):
            for name, times in took_s.items():
                times += itertools.islice(started[name], min(_TURN, calls - done))
    return {name: quantiles(times) for name, times in took_s.items()}


def _end_daemons(state_home: Path) -> None:
    """A daemon would wait a minute for the next client."""
    for folder in state_home.glob("epochfence/*/*/"):
        daemon = DaemonFiles(folder).read_info()
        if daemon is not None and daemon.is_alive:
            os.kill(daemon.pid, signal.SIGTERM)


def section(rounds: int, few: bool) -> str | None:
    """For the page. None on a busy machine."""
    calls = 20 if few else 500
    busy, found = [], []
    for _ in range(rounds):
        busy.append(machine.busy_share())
        found.append(measure(calls, None))
    if not machine.was_quiet(busy):
        return None
    rows: list[list[Cell]] = []
    for wait in found[0]:
        times_ms = [figure(one[wait][name] for one in found) for name in ("p50", "p99")]
        rows.append([wait, *times_ms])
    said = f"{count(rounds, 'round')} of {calls} calls. {machine.conditions(busy)}"
    return f"{table(['call to', 'p50, ms', 'p99, ms'], rows)}\n{said}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--calls", type=positive, default=500)
    parser.add_argument("--bootstrap-servers")
    parser.add_argument("--server", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.server:
        server()
        return
    found = measure(given.calls, given.bootstrap_servers)
    print("| wait, ms | p50 | p99 |\n|---|---|---|")
    for name, times in found.items():
        print(f"| {name} | {times['p50']} | {times['p99']} |")


if __name__ == "__main__":
    main()
