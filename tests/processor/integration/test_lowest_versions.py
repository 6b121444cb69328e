"""The lowest versions that pyproject.toml allows run the processor, the clients and the verbs."""

import json
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.support.logs.written_log import where
from tests.support.processes.status import ANY_PORT, ports, samples
from tests.support.processes.verbs import ROOT, environment, run_verb
from tests.support.servers.cluster import skip_or_fail
from tests.support.servers.sandbox import Sandbox

pytestmark = pytest.mark.rotating(files="other versions and languages")

CLIENTS = """
import asyncio, importlib.metadata, json, sys
import sqlalchemy
from epochfence.agents import Fence, fenced
from epochfence.clients import Decisions, MemoryJournal, connect, blocking
from epochfence.settings import load_settings

with (
    blocking.connect(load_settings()) as log,
    blocking.ToolGateway(log, {"book": lambda run: "booked"}, journal=MemoryJournal()),
    blocking.Planner(log, answer_timeout_ms=60_000) as planner,
):
    assert {planner.call("book", call_id=name).payload for name in "abcdefga"} == {b"booked"}

@fenced(undo=lambda undo: None, timeout=60)
async def seat(row: int) -> dict[str, int]:
    return {"row": row}

async def agent():
    async with Fence.open([seat], name="seats", tenant=None) as fence:
        with fence.step("trip", step=1, tool_call_id="a"):
            assert await seat(7) == {"row": 7}
    seen = []
    async with connect() as log:
        engine = sqlalchemy.create_engine("sqlite:///view.db")
        await Decisions(log).apply(engine, lambda database, found: seen.append(found), view="all", follow=False)
    assert len(seen) >= 17

asyncio.run(agent())
print(json.dumps({name: importlib.metadata.version(name) for name in sys.argv[1:]}))
"""


def floors():
    """The lowest version of each dependency, and of those of the extras that are no frameworks."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    lines = [*project["dependencies"], *(project["optional-dependencies"][extra][0] for extra in ("sql", "store"))]
    return dict(re.match(r"([\w-]+)(?:\[.*\])?>=([\d.]+)", line).groups() for line in lines)


def install(pins, folder):
    uv = shutil.which("uv", path=Path(sys.executable).parent)
    pip = [uv, "pip", "install", "--python", sys.executable] if uv else [sys.executable, "-m", "pip", "install"]
    done = subprocess.run([*pip, "--only-binary=:all:", "--target", folder, *pins], capture_output=True, check=False)
    if done.returncode:
        skip_or_fail(f"the lowest versions cannot be installed for this Python: {done.stderr[-1000:]}")


def test_calls_commit_and_the_verbs_do_their_work(cluster, prefix, tmp_path, monkeypatch):
    lowest = floors()
    install([f"{name}=={version}" for name, version in lowest.items()], tmp_path / "lowest")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "lowest"))

    def verb(*words):
        done = run_verb(*words, *where(cluster, prefix))
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout.decode()

    assert b"doctor" in run_verb("--help").stdout
    assert "created" in verb("topics", "apply")
    place = {"EPOCHFENCE_BOOTSTRAP_SERVERS": cluster.bootstrap_servers, "EPOCHFENCE_TOPIC_PREFIX": prefix}
    with Sandbox(cluster, prefix, tmp_path) as sandbox:
        with (tmp_path / "epochfence.toml").open("a") as settings:
            settings.write('store_directory = "store"\nskip_topic_settings = ["segment.ms"]\n')
        with sandbox.processor(*ANY_PORT, parent=True) as processor:
            processor.wait_ready()
            command, variables = [sys.executable, "-c", CLIENTS, *lowest], environment() | place
            variables["XDG_STATE_HOME"] = variables["XDG_DATA_HOME"] = str(tmp_path)
            used = json.loads(subprocess.check_output(command, env=variables, cwd=tmp_path, timeout=120))
            assert all(re.fullmatch(rf"{lowest[name]}(\.0)*", version) for name, version in used.items()), used
            assert any(samples(ports(processor)["main-0"])["epochfence_decisions_total"].values())
            assert "found no problem" in verb("doctor")
        verb("audit", "verify")
        verb("audit", "report", "--html", str(tmp_path / "report.html"))
        sandbox.check()
