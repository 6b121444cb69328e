"""The lines of docs/guides/encryption.md, as a user types them, and what `doctor` and `send` do on that log."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.logs.file_log import end_processors
from tests.support.markdown import all_blocks, blocks, named_programs
from tests.support.processes.verbs import ROOT, environment

GUIDE = (ROOT / "docs/guides/encryption.md").read_text("utf-8")


@pytest.fixture
def shell(tmp_path):
    (tmp_path / "epochfence.toml").write_text(*blocks(GUIDE, "toml"))
    (tmp_path / "shop.py").write_text(named_programs(GUIDE)["shop.py"])
    variables = {
        name: value for name, value in environment().items() if name not in ("EPOCHFENCE_CONFIG", "EPOCHFENCE_LOG")
    }
    variables["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{variables['PATH']}"

    def run(line, exit_code=0):
        ran = subprocess.run(line, shell=True, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)
        assert ran.returncode == exit_code, (line, ran.stdout, ran.stderr)
        return ran.stdout if exit_code == 0 else ran.stdout + ran.stderr

    yield run
    for path in tmp_path.glob("*.epochfence"):
        end_processors(path)


def test_the_guide(shell, tmp_path):
    for language, block in all_blocks(GUIDE):
        if language == "sh":
            *_, printed = map(shell, block.splitlines())
        elif language == "text" and block.startswith("…"):
            assert block.strip("…\n") in json.dumps(json.loads(printed))
        elif language == "text":
            assert printed == block
    stored = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file() and path.name != "shop.py")
    assert b"billing@" not in stored
    assert b"INV-1" not in stored


def test_doctor_send_and_a_search_on_an_encrypted_log(shell):
    shell("python shop.py acme INV-1 && cp keys/keyring before-birch && python shop.py birch INV-1")
    call = {"type": "tool_call", "call_id": "7", "tool": "book", "arguments": "seat 12", "runner": "gateway"}
    line = json.dumps(call | {"timeout_ms": 600_000})
    assert "keyring" not in shell("epochfence doctor")
    assert "lacks 1 key" in shell("EPOCHFENCE_KEYRING=before-birch epochfence doctor", 1)
    assert "does not exist" in shell("EPOCHFENCE_KEYRING=elsewhere epochfence doctor", 1)
    keyless = "EPOCHFENCE_CONFIG=/dev/null EPOCHFENCE_LOG=file:agent.epochfence"
    assert "no keyring" in shell(f"echo '{line}' | {keyless} epochfence send", 2)
    assert "2 calls are encrypted" in shell(f"{keyless} epochfence audit find INV-1", 1)
    shell(f"echo '{line}' | epochfence send")
    assert "seat 12" in shell("epochfence audit timeline 7")
    assert "(encrypted)" in shell(f"{keyless} epochfence audit timeline 7")
