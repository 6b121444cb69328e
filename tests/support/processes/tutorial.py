"""Follows the README and the tutorial as a reader does: saves programs, types commands, and compares the output."""

import re
import shlex
import subprocess
import sys

from tests.support.markdown import blocks, section
from tests.support.processes.verbs import ROOT, command_line

README = (ROOT / "README.md").read_text("utf-8")
PAGE = (ROOT / "docs/guides/tutorial.md").read_text("utf-8")
ON_A_FILE, _, ON_KAFKA = PAGE.partition("\n## 6. ")


def with_prefix(program, prefix):
    """The program of a page, for the topics of a test."""
    return re.sub(r'"epochfence\.(?!testing)', f'"{prefix}', program)


README_ON_KAFKA = section(README, "On Kafka")
README_EXAMPLE = blocks(section(README, "In an agent"), "python")[0]
README_OUTPUT = blocks(section(README, "In an agent"), "text")[0]
_FINISHING = section((ROOT / "docs/reference/late-effects.md").read_text("utf-8"), "Finishing")
FINISHING_EXAMPLE = blocks(_FINISHING, "python")[0]
FINISHING_OUTPUT = blocks(_FINISHING, "text")[0]


def assert_output_of_the_readme(printed):
    """Only the last two lines have a fixed order, because a busy machine can delay the first undo."""
    assert set(printed.splitlines()) == set(README_OUTPUT.splitlines())
    assert printed.splitlines()[-2:] == README_OUTPUT.splitlines()[-2:]


def save_programs(folder):
    for program in blocks(PAGE, "python"):
        (folder / program.splitlines()[0].removeprefix("# ")).write_text(program, "utf-8")


def type_commands(text, folder, variables, programs=None):
    """Run each line after `$ `. In its output, `…` stands for any text. Returns the number of programs that ran.

    `programs` has the commands of programs other than `python` and `epochfence`.
    """
    commands = {"python": [sys.executable], "epochfence": command_line(), **(programs or {})}
    ran = 0
    for line, shown in re.findall(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", "".join(blocks(text, "console")), re.MULTILINE):
        program, *arguments = shlex.split(line)
        if program == "export":
            variables.update([arguments[0].split("=")])
            continue
        command = [*commands[program], *arguments]
        done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, timeout=120)
        assert done.returncode == ("crash" in arguments), f"{line}\n{done.stderr}"
        pattern = ".*".join(map(re.escape, shown.split("…")))
        assert re.fullmatch(pattern, done.stdout, re.DOTALL), f"{line}\n{done.stdout}"
        ran += 1
    return ran
