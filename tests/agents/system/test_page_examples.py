"""The examples of a page, run in order as one program on a file log, print what their comments say."""

import re
import subprocess
import sys

import pytest

from tests.support.logs.file_log import address, end_processors
from tests.support.markdown import blocks
from tests.support.processes.verbs import ROOT, environment

PAGES = [
    "guides/restoring.md",
    "guides/rollback.md",
    "reference/agents.md",
    "reference/guarantees.md",
    "reference/late-effects.md",
]


@pytest.mark.parametrize("page", PAGES)
def test_the_examples_of_a_page_print_what_their_comments_say(page, tmp_path):
    program = "\n".join(blocks((ROOT / "docs" / page).read_text("utf-8"), "python"))
    (tmp_path / "examples.py").write_text(program, "utf-8")
    variables = environment() | {"EPOCHFENCE_LOG": address(tmp_path)}
    try:
        command = [sys.executable, "examples.py"]
        printed = subprocess.check_output(command, cwd=tmp_path, env=variables, text=True, timeout=180)
    finally:
        end_processors(tmp_path / "agent.epochfence")
    said = re.findall(r"print\(.*\)  # (.*)", program)
    assert said
    assert printed.splitlines() == said
