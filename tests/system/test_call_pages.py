"""The programs on the pages about fenced calls print what their comments say."""

import re
import subprocess
import sys

import pytest

from tests.support.logs.file_log import address, end_processors
from tests.support.markdown import blocks
from tests.support.processes.verbs import ROOT, environment


@pytest.mark.parametrize("page", ["guides/rollback.md", "clients/planner.md"])
def test_the_program_of_a_page_prints_what_its_comments_say(page, tmp_path):
    text = (
        (ROOT / "docs" / page).read_text().rpartition("\n## Calls\n")[2]
    )  # the planner's page has another program too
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
