"""The drain of docs/guides/changing-a-tool.md ends what a crashed agent has left, and its commands show when."""

import subprocess
import sys

import pytest

from tests.support.logs.file_log import end_processors
from tests.support.markdown import blocks
from tests.support.processes.hosted_programs import Host, programs_of
from tests.support.processes.verbs import ROOT
from tests.support.waiting import until

CRASHING_AGENT = """
import os, warehouse
from tools import ship
from epochfence import Fence

def send_and_crash(key, parcel, send=warehouse.send):
    send(key, parcel)
    os._exit(1)

with Fence.start([ship], tenant=None) as fence, fence.step("order", step=1, tool_call_id="a"):
    ship("lamp")
    warehouse.send = send_and_crash
    ship("vase")
"""


@pytest.fixture
def host(tmp_path):
    yield Host(tmp_path)
    end_processors(tmp_path / "agent.epochfence")


def lists_a_call(host):
    commands, _ = blocks((ROOT / "docs/guides/changing-a-tool.md").read_text("utf-8"), "sh")
    return any("step/order" in host.run("-m", *command.split()).stdout for command in commands.splitlines())


def test_no_effect_in_doubt_is_left_after_the_drain(host):
    host.write(programs_of("guides/changing-a-tool.md"))
    host.run("-c", CRASHING_AGENT)
    assert host.shipped == ["lamp", "vase"]
    until(lambda: lists_a_call(host), "the open call")

    command = [sys.executable, "drain.py"]
    with subprocess.Popen(command, cwd=host.folder, env=host.variables, stdin=subprocess.PIPE) as drain:
        until(lambda: not lists_a_call(host), "the end of the drain")
        assert host.shipped == ["lamp"]
        drain.communicate(b"\n", timeout=120)
    assert drain.returncode == 0
