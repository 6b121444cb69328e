"""Shell blocks can be pasted into bash and into an unconfigured, interactive zsh."""

import re
import subprocess

import pytest

from epochfence import __version__
from tests.support.markdown import all_blocks, blocks
from tests.support.processes.tutorial import README
from tests.support.processes.verbs import ROOT

PAGES = sorted(
    str(path.relative_to(ROOT))
    for pattern in ("*.md", "docs/**/*.md", "bench/*.md", "examples/**/*.md", "tests/**/*.md", "topics/*.md")
    for path in ROOT.glob(pattern)
)
HAZARDS = {
    "a prompt": r"^\$ ",
    "a comment, which zsh takes for arguments": r"(^|\s)#",
    "an unquoted pattern, which zsh refuses without a match": r"\S\[|(?<!\$)[*?]",
    "a history expansion": r"(?<!\$)![^\s=]",
    "a placeholder": r"<\w+>|…",
}


def find_hazards(script):
    unquoted = re.sub(r"""'[^']*'|"[^"!]*\"""", "''", script)
    hazards = [name for name, pattern in HAZARDS.items() if re.search(pattern, unquoted, re.MULTILINE)]
    if "pip install" in script.partition("/bin/activate")[0]:
        hazards.append("pip outside a virtual environment, which Debian refuses")
    if subprocess.run(["bash", "-n"], input=script, text=True, check=False).returncode:
        hazards.append("a syntax error")
    return hazards


@pytest.mark.parametrize("page", PAGES)
def test_the_shell_blocks_of_a_page_can_be_pasted(page):
    text = (ROOT / page).read_text("utf-8")
    assert not {language for language, _ in all_blocks(text)} & {"", "console", "bash", "shell"}, "use sh or text"
    assert find_hazards("".join(blocks(text, "sh"))) == []


@pytest.mark.parametrize("line", ["$ ls", "ls  # all", "ls .[a]", 'echo "a!b"', "ls <dir> x", "pip install .", "ls '"])
def test_a_hazard_is_found(line):
    assert len(find_hazards(line)) == 1


def test_the_install_page_sets_up_as_the_readme_does():
    assert blocks((ROOT / "docs/guides/install.md").read_text("utf-8"), "sh")[0] == blocks(README, "sh")[0]


def test_the_readme_names_the_version():
    assert f"This is version {__version__.partition('.dev')[0]}." in README
