"""How long a client waits for a tool: from the server itself, through `epochfence mcp` without a fence, and fenced.

The server answers at once, so the figures are what the proxy adds. The log is a file that is deleted afterwards. It
prints a table of milliseconds:

    python -m bench.calls.mcp_latency [--calls 500] [--bootstrap-servers HOST:PORT]
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from bench.calls.client_latency import quantiles
from bench.harness import machine
from bench.harness.report import count, positive, steady, table
from epochfence.mcp_proxy.state_directory import KeeperFiles

_WARM_UP = 50
_CONFIG = """[server]
name = "bench"
command = {command}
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


def times_s(command: Sequence[str], tool: str, calls: int, environment: dict[str, str]) -> list[float]:
    """Of so many calls, one after the other."""
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment) as client:
        assert client.stdin is not None
        assert client.stdout is not None
        found = []
        for number in range(calls + _WARM_UP):
            method = "tools/call" if number else "initialize"
            params = {"name": tool, "arguments": {"number": number}} if number else {"protocolVersion": "2025-06-18"}
            line = json.dumps({"jsonrpc": "2.0", "id": number, "method": method, "params": params}).encode() + b"\n"
            before = time.perf_counter()
            client.stdin.write(line)
            client.stdin.flush()
            answer = client.stdout.readline()
            if number >= _WARM_UP:
                found.append(time.perf_counter() - before)
            assert b"isError" not in answer, answer
        client.stdin.close()
    return found


def measure(calls: int, bootstrap: str | None) -> dict[str, dict[str, float]]:
    """The three waits in ms, each with its quantiles."""
    with tempfile.TemporaryDirectory() as folder:
        config = Path(folder) / "fence.toml"
        bare = [sys.executable, "-m", "bench.calls.mcp_latency", "--server"]
        config.write_text(_CONFIG.format(command=json.dumps(bare)))
        log = {"EPOCHFENCE_BOOTSTRAP_SERVERS": bootstrap} if bootstrap else {"EPOCHFENCE_LOG": f"file:{folder}/log"}
        environment = {**os.environ, **log, "XDG_STATE_HOME": folder}
        proxy = [sys.executable, "-m", "epochfence", "mcp", str(config)]
        try:
            return {
                "the server itself": quantiles(times_s(bare, "free", calls, environment)),
                "a tool that is not fenced": quantiles(times_s(proxy, "free", calls, environment)),
                "a fenced tool": quantiles(times_s(proxy, "fenced", calls, environment)),
            }
        finally:
            _end_keepers(Path(folder))


def _end_keepers(state_home: Path) -> None:
    """A keeper would wait a minute for the next client."""
    for folder in state_home.glob("epochfence/*/*/"):
        keeper = KeeperFiles(folder).running()
        if keeper is not None and keeper.is_alive:
            os.kill(keeper.pid, signal.SIGTERM)


def section(rounds: int, few: bool) -> str | None:
    """For the page. None on a busy machine."""
    calls = 20 if few else 500
    busy, found = [], []
    for _ in range(rounds):
        busy.append(machine.busy_share())
        found.append(measure(calls, None))
    if not machine.was_quiet(busy):
        return None
    names = ["p50", "p99"]
    rows = [[wait, *(steady(one[wait][name] for one in found) for name in names)] for wait in found[0]]
    said = f"{count(rounds, 'round')} of {calls} calls. {machine.conditions(busy)}"
    return f"{table(['call to', *(f'{name}, ms' for name in names)], rows)}\n{said}"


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
