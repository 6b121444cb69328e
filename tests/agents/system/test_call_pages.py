"""The programs about fenced calls on the planner's page print what their comments say."""

import re
import subprocess
import sys

from tests.support.logs.file_log import address, end_processors
from tests.support.markdown import blocks
from tests.support.processes.verbs import ROOT, environment


def test_the_programs_of_the_planners_page_print_what_their_comments_say(tmp_path):
    text = (ROOT / "docs/clients/planner.md").read_text().rpartition("\n## Calls\n")[2]  # it has another program too
    programs = blocks(text, "python")
    assert programs
    for program in programs:
        assert_prints_its_comments(program, tmp_path)


def assert_prints_its_comments(program, tmp_path):
    variables = environment() | {"EPOCHFENCE_LOG": address(tmp_path)}
    try:
        printed = subprocess.check_output([sys.executable, "-c", program], env=variables, text=True, timeout=120)
    finally:
        end_processors(tmp_path / "agent.epochfence")
    said = re.findall(r"print\(.*\)  # (.*)", program)
    assert printed.splitlines()[-len(said) :] == said
