"""A killed test run leaves no broker container behind."""

import os
import signal
import subprocess
import sys
from contextlib import closing

import pytest
from testcontainers.core.docker_client import DockerClient

from tests.support.processes.verbs import environment
from tests.support.waiting import until

PROGRAM = """
import time
from testcontainers.core.labels import LABEL_SESSION_ID, SESSION_ID
from epochfence.testing import brokers

def hang(*_):
    print(f"{LABEL_SESSION_ID}={SESSION_ID}", flush=True)
    time.sleep(600)

brokers.wait_until_ready = hang
with brokers.run_container_broker():
    pass
"""


@pytest.mark.skipif(os.environ.get("EPOCHFENCE_TEST_CLUSTER") != "container", reason="needs a container engine")
def test_the_container_is_removed_even_if_ryuk_cannot_start():
    without_ryuk = {"TESTCONTAINERS_RYUK_DISABLED": "false", "RYUK_CONTAINER_IMAGE": "NOT-AN-IMAGE"}
    variables = os.environ | environment() | without_ryuk
    command = [sys.executable, "-c", PROGRAM]
    with (
        closing(DockerClient().client) as engine,
        subprocess.Popen(command, env=variables, stdout=subprocess.PIPE, text=True, process_group=0) as tests,
    ):
        try:
            filters = {"label": tests.stdout.readline().strip()}
            assert len(engine.api.containers(filters=filters)) == 1
        finally:
            os.killpg(tests.pid, signal.SIGKILL)
        until(lambda: not engine.api.containers(all=True, filters=filters), "the container is removed", 90)
