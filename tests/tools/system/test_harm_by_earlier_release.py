"""The changelog's commands find the calls by which an earlier release has done harm."""

import json
import shlex
import subprocess
import sys

from tests.releases import earlier_version
from tests.support.logs.file_log import address, end_processors
from tests.support.markdown import blocks, named_programs
from tests.support.processes.verbs import ROOT, environment, run_verb

PAGE = (ROOT / "CHANGELOG.md").read_text()
SECTION = PAGE.split("\n### Records that 0.8 has harmed\n")[1].partition("\n### ")[0]


def test_the_command_lists_the_suspects_of_0_8_0(tmp_path):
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

    def find_one(tool, outcome="undone"):
        (command,) = blocks(SECTION, "sh")
        arguments = shlex.split(command.replace("create_note", tool).replace("undone", outcome))[1:]
        return json.loads(run_verb(*arguments, "--log", log).stdout)

    deletion = find_one("create_file")
    assert "UNIQUE constraint failed" in deletion["tool_error"]
    assert deletion["arguments"] == {"path": "plan.md"}

    draft, second_note = find_one("create_note"), find_one("create_note", "done")
    assert second_note["answer"] == draft["answer"]
    assert draft["answered_at_ms"] < second_note["answered_at_ms"] < draft["changed_at_ms"]

    assert find_one("create_machine")["arguments"] == {"name": "web"}


def test_the_program_lists_the_keys_that_two_customers_have_shared_under_0_9_0(tmp_path):
    log = address(tmp_path)
    old = earlier_version.environment_of(earlier_version.unpack_commit(earlier_version.VERSION_0_9_0, tmp_path / "old"))
    program = [sys.executable, ROOT / "tests/releases/shared_by_0_9.py", log]
    try:
        answers = subprocess.check_output(program, env=old, timeout=120, text=True)
    finally:
        end_processors(tmp_path / "agent.epochfence")
    assert answers.splitlines() == ["acme: acme paid 7", "birch: acme paid 7", *["birch: birch paid 8"] * 2]

    finder = [sys.executable, "-c", named_programs(PAGE)["shared_keys.py"]]
    found = subprocess.check_output(finder, env=environment() | {"EPOCHFENCE_LOG": log}, timeout=120, text=True)
    assert found == blocks(PAGE.partition("# shared_keys.py")[2].partition("```\n")[2], "text")[0]
