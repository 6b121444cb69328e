"""Unmodified tools of public toolkits: with the manual's options no row is wrong, and without them the probe fails."""

import subprocess
import sys
from pathlib import Path

import pytest

from epochfence.testing.brokers import skip_or_fail
from tests.support.frameworks.ready_made_page import block_after
from tests.support.runner.suites import ROOT
from tests.support.toolkits.tools import TOOLS

PROBES_AN_EXAMPLE = """
import sys
from epochfence.testing import probe_blocking
from tests.support.recipes.network import serving
from tests.support.toolkits.backend import Backend
from tests.support.toolkits.isolation import confined_to

with serving(Backend()) as backend, confined_to(backend):
    token = "dummy"
    exec(sys.argv[1])
    discord.base_url = backend.url
    report = probe_blocking(send_message, {"channel_id": "1", "message": "order-7"}, observe=backend.orders.copy)
    assert report.ok and "network-faults" in report.passed, report
"""
TRIES_A_SECOND_SERVER = """
import contextlib, socket
from tests.support.toolkits.backend import Backend
from tests.support.toolkits.isolation import confined_to

with Backend() as backend, Backend() as second, confined_to(backend):
    for name, server in (("backend", backend), ("second", second)):
        with contextlib.suppress(OSError), socket.create_connection(server.server_address):
            print(name)
"""


@pytest.fixture
def python():
    path = Path(sys.prefix) / "toolkits" / "bin" / "python"
    if not path.exists():
        skip_or_fail("the toolkits are not installed: `make toolkits` brings them")
    return path


def run(*command):
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


@pytest.mark.rotating(one_in=7)
@pytest.mark.timeout(600)
@pytest.mark.parametrize("tool", TOOLS)
def test_the_backend_holds_what_the_caller_was_told(python, tool):
    ran = run(python, "-m", "tests.support.toolkits", tool)
    assert ran.returncode == 0, ran.stdout + ran.stderr[-3000:]
    assert ran.stdout.splitlines()[-1] == "21 right, 3 escalated, 0 wrong"


def test_the_example_of_the_manual_passes_the_probe(python):
    ran = run(python, "-c", PROBES_AN_EXAMPLE, block_after("## Toolkits"))
    assert ran.returncode == 0, ran.stderr[-3000:]


def test_a_connection_to_another_server_is_refused_and_fails_the_table():
    ran = run(sys.executable, "-c", TRIES_A_SECOND_SERVER)
    assert (ran.returncode, ran.stdout) == (1, "backend\n")
    assert "a toolkit has tried to reach" in ran.stderr
