"""docs/internals/testing.md and docs/reference/cli.md, followed by a new user: each command
prints what the page says.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from epochfence.simulation.simulate import simulate
from epochfence.simulation.traces import TEMPLATE, from_file
from tests.support.markdown import all_blocks
from tests.support.processes.verbs import environment, run_verb

ROOT = Path(__file__).resolve().parents[3]


def blocks(page: str) -> list[tuple[str, str]]:
    return all_blocks((ROOT / "docs" / page).read_text("utf-8"))


def commands(page: str, number: int) -> list[tuple[str, str]]:
    """(command, what it prints) of an `sh` block and the `text` block after it."""
    (language, block), *following = blocks(page)[number:]
    if language == "sh":
        return [(block, following[0][1])]
    assert language == "text"
    return []


@pytest.mark.parametrize(("page", "examples"), [("internals/testing.md", 3), ("reference/cli.md", 1)])
def test_the_page_followed_from_top_to_bottom(page: str, examples: int, tmp_path: Path) -> None:
    """Commands in a shell, in a folder of one's own; Python in files that pytest runs."""
    shims = tmp_path / "bin"
    shims.mkdir()
    (shims / "epochfence").write_text(f'#!/bin/sh\nexec {sys.executable} -m epochfence "$@"\n')
    (shims / "epochfence").chmod(0o755)
    mine = tmp_path / "mine"
    mine.mkdir()
    variables = environment() | {"PATH": f"{shims}{os.pathsep}{os.environ['PATH']}", "LC_ALL": "C.UTF-8"}
    variables["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"  # the page needs none, and ours take a second to start
    done = 0
    for number, (language, text) in enumerate(blocks(page)):
        if language == "python":
            (mine / f"test_block_{number}.py").write_text(text)
            pytest = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", f"test_block_{number}.py"]
            ran = subprocess.run(pytest, cwd=mine, env=variables, capture_output=True, text=True, check=False)
            # A block without a test is run by being collected; then pytest has nothing to do.
            assert ran.returncode == (0 if "def test_" in text else 5), ran.stdout + ran.stderr
            done += 1
            continue
        for command, output in commands(page, number):
            ran = subprocess.run(
                ["sh", "-c", command], cwd=mine, env=variables, capture_output=True, text=True, check=False
            )
            assert (ran.stdout, ran.stderr) == (output, ""), command
            done += 1
    assert done == examples


def test_the_template_is_red_without_the_fence_and_green_with_it(tmp_path: Path) -> None:
    trace = tmp_path / "trace.jsonl"
    trace.write_bytes(run_verb("simulate", "--template").stdout)
    assert trace.read_text("utf-8") == TEMPLATE
    red = run_verb("simulate", "--trace-file", str(trace), "--control", "no-fence")
    assert red.returncode == 1
    assert b"ghost write: SUCCESS of epoch 1" in red.stdout
    assert run_verb("simulate", "--trace-file", str(trace)).returncode == 0
    with trace.open("rb") as lines:
        assert simulate(from_file("trace", lines)).not_events == ()
