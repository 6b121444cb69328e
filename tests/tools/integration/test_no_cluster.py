"""Every verb that needs a cluster says in one line that there is none. They run at once, for each waits 10 s."""

import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.processes.verbs import run_verb
from tests.support.servers.ports import free_port

pytestmark = pytest.mark.integration

NO_CLUSTER = 3
EVENT = b'{"type": "tool_call", "call_id": "7", "tool": "reserve", "timeout_ms": 1000}\n'
VERBS = (["decisions"], ["table"], ["send"], ["audit", "verify"], ["demo"], ["run"], ["topics", "check"])


def test_no_cluster_is_said_in_one_line() -> None:
    nobody = f"127.0.0.1:{free_port()}"

    def run(verb: list[str]) -> "subprocess.CompletedProcess[bytes]":
        return run_verb(*verb, "--bootstrap-servers", nobody, stdin=EVENT)

    with ThreadPoolExecutor(len(VERBS)) as pool:
        done = list(pool.map(run, VERBS))
    for verb, ended in zip(VERBS, done, strict=True):
        said = [line for line in ended.stderr.decode().splitlines() if not line.startswith("{")]
        assert (ended.returncode, len(said)) == (NO_CLUSTER, 1), f"{verb}: {ended.stderr.decode()}"
        assert said[0].startswith("epochfence: "), verb
        assert "does not answer" in said[0], verb
        assert "`epochfence broker start`" in said[0], verb
        assert ended.stdout == b"" or verb == ["demo"], verb
