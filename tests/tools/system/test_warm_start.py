"""Most tests get their processes from a template. Such a process must behave as one with a new interpreter."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes.verbs import command_line, environment
from tests.support.runner.warm_start import ColdPopen, WarmPopen

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has templates")

CALL = b'{"type":"tool_call","call_id":"7","tool":"x","timeout_ms":5,"arguments":"more than ten bytes"}\n'
PIPES = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)


@pytest.mark.parametrize("arguments", [["fold"], ["fold", "--no-such-option"]])
def test_output_and_exit_code_are_those_of_a_cold_start(arguments, tmp_path):
    (tmp_path / "own.toml").write_text("max_body_bytes = 10\n")
    variables = {**environment(), "EPOCHFENCE_CONFIG": "own.toml"}

    def run(popen):
        process = popen(command_line(*arguments), cwd=tmp_path, env=variables, **PIPES)
        return *process.communicate(CALL + b"no event\n"), process.returncode

    assert run(WarmPopen) == run(ColdPopen)


def test_the_process_is_a_child_of_the_test_and_has_no_file_of_the_template():
    with WarmPopen(command_line("fold"), env=environment(), bufsize=0, **PIPES) as process:
        process.stdin.write(CALL)
        assert b"OPEN" in process.stdout.readline()
        facts = Path(f"/proc/{process.pid}")
        assert b"warm_start" in (facts / "cmdline").read_bytes()
        assert f"PPid:\t{os.getpid()}\n" in (facts / "status").read_text()
        assert not [one for one in (facts / "fd").iterdir() if "socket" in str(one.readlink())]
        process.kill()
    assert process.returncode == -signal.SIGKILL
