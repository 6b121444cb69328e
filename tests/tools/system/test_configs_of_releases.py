"""The settings files and the proxy's configs of each release mean the same to this version."""

import json
import subprocess
import sys
import tomllib
import zipfile
from io import BytesIO

import pytest

from epochfence.settings import load_settings
from tests.releases.earlier_version import COMMIT_BY_FORMAT, environment_of, unpack_commit
from tests.support.logs.file_log import address
from tests.support.mcp_peers import mcp_server
from tests.support.processes.verbs import ROOT, command_line, environment

PRINT_SETTINGS = """
import json
from epochfence.settings import load_settings
for name, value in load_settings().model_dump(mode="json", exclude_none=True, exclude={"kafka"}).items():
    print(name, "=", json.dumps(value))
"""


@pytest.mark.rotating
@pytest.mark.parametrize("version", COMMIT_BY_FORMAT)
def test_a_file_with_every_setting_is_read(version, tmp_path, monkeypatch):
    old = environment_of(unpack_commit(COMMIT_BY_FORMAT[version], tmp_path / "old"))
    chosen = 'bootstrap_servers = "127.0.0.1:1"\nstore_directory = "/store"\nschema_registry_url = "http://127.0.0.1:1"'
    path = tmp_path / "epochfence.toml"
    path.write_text(chosen)
    monkeypatch.chdir(tmp_path)
    path.write_bytes(subprocess.check_output([sys.executable, "-c", PRINT_SETTINGS], env=old, timeout=120))

    written = tomllib.loads(path.read_text())
    assert len(written) >= 13
    assert load_settings().model_dump(mode="json", include=set(written)) == written


@pytest.mark.rotating
@pytest.mark.parametrize("version", [version for version in COMMIT_BY_FORMAT if version >= 2])
def test_the_examples_and_a_draft_of_the_proxy_are_accepted(version, folder):
    def run(variables, *arguments):
        variables |= {"EPOCHFENCE_LOG": address(folder), "XDG_STATE_HOME": str(folder / "state")}
        command = command_line("mcp", *arguments)
        return subprocess.run(command, env=variables, cwd=folder, capture_output=True, text=True, timeout=120)

    old = environment_of(unpack_commit(COMMIT_BY_FORMAT[version], folder / "old"))
    draft = run(old, "check", "draft.toml", "--apply", "--", sys.executable, mcp_server.__file__, str(folder / "data"))
    assert "[server]" in (folder / "draft.toml").read_text(), draft.stderr
    checked = run(environment(), "check", "draft.toml", "--json")
    assert checked.returncode == 0, checked.stdout + checked.stderr
    assert "book" in {json.loads(line)["tool"] for line in checked.stdout.splitlines()}

    archive = ["git", "archive", "--format=zip", f"{COMMIT_BY_FORMAT[version]}:examples/mcp"]
    zipfile.ZipFile(BytesIO(subprocess.check_output(archive, cwd=ROOT))).extractall(folder / "examples")
    examples = list((folder / "examples").glob("*.toml"))
    assert len(examples) >= 10
    for example in examples:
        status = run(environment(), "status", str(example))  # reads the config, and starts no server
        assert status.returncode == 0, status.stderr
