"""The epochfence under test. It is the one that this process imports."""

import asyncio
import hashlib
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import epochfence
from bench.agent_tasks.task import Json

COMMAND = [sys.executable, "-m", "epochfence"]
_REPORTED_FIELDS = ("arguments", "outcome", "successor")
_PACKAGE = Path(epochfence.__file__).resolve().parent
_REPOSITORY = Path(__file__).resolve().parents[2]


def identify_version() -> str:
    """The version, and a digest of the source that tells its commits apart."""
    source = b"".join(path.read_bytes() for path in sorted(_PACKAGE.rglob("*.py")))
    return f"{epochfence.__version__}+{hashlib.sha256(source).hexdigest()[:6]}"


def build_environment() -> dict[str, str]:
    """For a child process: the same epochfence, and none of the user's settings for it."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("EPOCHFENCE_")}
    return inherited | {"PYTHONPATH": f"{_PACKAGE.parent}{os.pathsep}{_REPOSITORY}"}


async def wait_for_recovery(log: str, limit_s: float) -> list[Json]:
    """Wait until no call runs or is being undone, or for `limit_s`. Returns the calls that are still open."""
    command = [*COMMAND, "audit", "find", "--since", "30d", "--limit", "100000", "--json", "--log", log]
    deadline_s = time.monotonic() + limit_s
    while True:
        output = await asyncio.to_thread(subprocess.check_output, command, env=build_environment())
        calls = [
            {"tool": call["tool"].rpartition("/")[2]} | {key: call[key] for key in _REPORTED_FIELDS}
            for call in map(json.loads, output.splitlines())
            if call["outcome"] in ("running", "being undone", "needs a person")
        ]
        if all(map(is_escalated, calls)) or time.monotonic() > deadline_s:
            return calls
        await asyncio.sleep(4)


def is_escalated(call: Json) -> bool:
    return bool(call["outcome"] == "needs a person")
