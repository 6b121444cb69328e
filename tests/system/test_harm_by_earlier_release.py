"""The commands of docs/guides/upgrade.md find the calls by which release 0.8.0 has harmed a backend."""

import json
import shlex
import subprocess
import sys

from tests.releases import earlier_version
from tests.support.logs.file_log import address, end_processors
from tests.support.markdown import blocks
from tests.support.processes.verbs import ROOT, run_verb

PAGE = (ROOT / "docs/guides/upgrade.md").read_text()
SECTION = PAGE.split("\n### Records that 0.8 has harmed\n")[1].partition("\n### ")[0]


def test_the_commands_of_the_upgrade_guide_list_the_suspects(tmp_path):
    log = address(tmp_path)
    old = earlier_version.environment_of(earlier_version.unpack_commit(earlier_version.VERSION_0_8_0, tmp_path / "old"))
    program = [sys.executable, ROOT / "tests/releases/harmed_by_0_8.py", log]
    try:
        backend = json.loads(subprocess.check_output(program, env=old, timeout=120))
    finally:
        end_processors(tmp_path / "agent.epochfence")
    # The second note and the older file are gone, and the rolled-back machine is not.
    assert backend == {"notes": {}, "files": {"new.md": "new"}, "machines": ["web"], "alerts": 0}
    assert run_verb("audit", "verify", "--log", log).returncode == 0

    def run(command):
        return run_verb(*shlex.split(command)[1:], "--log", log).stdout.decode()

    find_deletions, list_undone = blocks(SECTION, "sh")
    deletions = run(find_deletions)
    assert "plan.md" in deletions
    assert "new.md" not in deletions

    draft = json.loads(run(list_undone))
    second_note = json.loads(run("epochfence audit find --tool create_note --outcome done --json"))
    assert second_note["answer"] == draft["answer"]
    assert draft["answered_at_ms"] < second_note["answered_at_ms"] < draft["changed_at_ms"]

    machine = json.loads(run(list_undone.replace("create_note", "create_machine")))
    assert machine["arguments"] == {"name": "web"}
