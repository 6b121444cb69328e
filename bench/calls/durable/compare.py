"""A durable call that does nothing: epochfence with a log in a file, beside DBOS, Restate and Temporal.

    python -m bench durable http

The libraries are installed into build/durable. The programs `restate-server` (npm: @restatedev/restate-server) and
`temporal` (conda-forge: temporalio-cli) must be on PATH. A peer without its program is left out, and the text says so.

Each round of a peer runs in namespaces of its own (`unshare` of Linux). Their network has only loopback, because
Restate's server looks for updates and has no switch for that. Their processes end together, and can be counted.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from bench.calls.durable.lanes import AT_ONCE
from bench.harness import machine
from bench.harness.backlog import WrongRunError
from bench.harness.processes import ROOT, leave_on_sigterm
from bench.harness.report import count, figure, table

_REQUIREMENTS = Path(__file__).with_name("requirements.txt")
_VENV = ROOT / "build" / "durable"
_UNSHARE = ["unshare", "--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child"]
_NO_TELEMETRY = {
    "DO_NOT_TRACK": "1",
    "TEMPORAL_VERSION_CHECK_DISABLED": "1",
    "AWS_EC2_METADATA_DISABLED": "true",  # Restate has a client for AWS Lambda
    "AWS_REGION": "none",
}
_WINDOW_S = 2.0
_PATIENCE_S = 300
_TIMES = {"call_ms": "one call, ms", "calls_per_s": f"calls/s, {AT_ONCE} at once"}
_COSTS = {"cpu_ms_alone": "CPU ms/call, one at a time", "cpu_ms_at_once": f"CPU ms/call, {AT_ONCE} at once"}


class Peer(NamedTuple):
    """A module of this folder, with the library and the program that it needs."""

    name: str
    module: str
    library: str = ""
    program: str = ""
    arguments: tuple[str, ...] = ()


OURS = Peer("epochfence", "with_epochfence")
PEERS = [
    OURS,
    Peer('epochfence, `in_doubt="finish"`', "with_epochfence", arguments=("finish",)),
    Peer("DBOS", "with_dbos", "dbos"),
    Peer("Restate", "with_restate", "restate-sdk", "restate-server"),
    Peer("Temporal", "with_temporal", "temporalio", "temporal"),
]
HTTP_PEERS = [
    Peer("`epochfence serve`", "with_serve"),
    Peer("the Python clients", "with_serve", arguments=("python",)),
    Peer("Restate's ingress", "with_restate", "restate-sdk", "restate-server", ("ingress",)),
]


def can_isolate() -> bool:
    """Whether this machine gives the namespaces."""
    return bool(shutil.which("unshare")) and not subprocess.run([*_UNSHARE, "true"], check=False).returncode


def measure(peer: Peer, window_s: float) -> dict[str, float]:
    """One round, in a folder that is deleted afterwards. Raises WrongRunError if the peer fails."""
    python = python_of_peers() if peer.library else sys.executable
    packages = [Path(part).resolve() for part in os.environ.get("PYTHONPATH", "").split(os.pathsep) if part]
    with tempfile.TemporaryDirectory(prefix="epochfence-bench-") as folder:
        environment = {
            **_NO_TELEMETRY,
            **dict.fromkeys(("HOME", "TMPDIR"), folder),
            "PATH": os.environ["PATH"],
            "PYTHONPATH": os.pathsep.join(map(str, [*packages, ROOT])),
        }
        command = [*_UNSHARE, python, "-m", f"bench.calls.durable.{peer.module}", str(window_s), *peer.arguments]
        done = subprocess.run(
            command, cwd=folder, env=environment, capture_output=True, text=True, timeout=_PATIENCE_S, check=False
        )
        result = Path(folder) / "figures.json"
        if not result.exists():
            raise WrongRunError(f"{peer.name} has no rate: {(done.stdout + done.stderr)[-3000:]}")
        figures: dict[str, float] = json.loads(result.read_text())
    return figures


def python_of_peers() -> str:
    """The peers have an environment of their own, so that their libraries change none of ours."""
    python, marker = str(_VENV / "bin" / "python"), _VENV / "made-from"
    if not marker.exists() or marker.read_text() != _REQUIREMENTS.read_text():
        subprocess.run([sys.executable, "-m", "venv", "--clear", _VENV], check=True)
        subprocess.run([python, "-m", "pip", "install", "--quiet", "--requirement", _REQUIREMENTS], check=True)
        marker.write_text(_REQUIREMENTS.read_text())
    return python


def _versions(peer: Peer) -> list[str]:
    pins = re.findall(r"^([\w-]+).*==(.+)$", _REQUIREMENTS.read_text(), re.MULTILINE)
    found = [f"{name} {version}" for name, version in pins if name == peer.library]
    if peer.program:
        command = [*_UNSHARE, peer.program, "--version"]
        said = subprocess.check_output(command, env={**_NO_TELEMETRY, "PATH": os.environ["PATH"]}, text=True)
        found += [f"{peer.name} server {version}" for version in re.findall(r"[Ss]erver (\d+\.\d+\.\d+)", said)]
    return found


def section(rounds: int, few: bool, peers: Sequence[Peer] = PEERS) -> str:
    """For the page. The peers take turns."""
    if not can_isolate():
        raise SystemExit(f"the durable peers need Linux, and the right to run `{' '.join(_UNSHARE)}`")
    leave_on_sigterm()
    missing = [peer for peer in peers if peer.program and not shutil.which(peer.program)]
    found: dict[Peer, list[dict[str, float]]] = {peer: [] for peer in peers if peer not in missing}
    busy = []
    for _ in range(rounds):
        for peer, mine in found.items():
            busy.append(machine.busy_share())
            mine.append(measure(peer, _WINDOW_S / (8 if few else 1)))
            print(f"{peer.name}: {mine[-1]['call_ms']:.1f} ms a call, other load {busy[-1]:.0%}", flush=True)
    columns = {**(_TIMES if machine.was_quiet(busy) else {}), **_COSTS}
    rows = [[peer.name, *(figure(one[name] for one in mine) for name in columns)] for peer, mine in found.items()]
    said = [f"{count(rounds, 'round')} of {_WINDOW_S:g} s."]
    said += [f"{peer.name} is left out, because `{peer.program}` was not installed." for peer in missing]
    said.append(machine.conditions(busy, *(version for peer in found for version in _versions(peer))))
    return f"{table(['program', *columns.values()], rows)}\n{' '.join(said)}"


def http_section(rounds: int, few: bool) -> str:
    """Each call is a request of its own."""
    return section(rounds, few, HTTP_PEERS)
