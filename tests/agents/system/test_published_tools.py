"""Each undo and lookup of the README, the manual, the docstrings and examples/agents passes the probe.

The programs are found by a search, so a new example is probed too. The recipes and the tutorial have their own tests.
"""

import ast
import inspect
import os
import re
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from epochfence.agents.tool_options import find_fenced_tool
from epochfence.testing import probe_blocking
from tests.support.markdown import blocks
from tests.support.processes.docstring_examples import example_in
from tests.support.processes.verbs import ROOT

PAGE = (ROOT / "docs/guides/test-your-tools.md").read_text("utf-8")
TESTED_ELSEWHERE = ("recipes.md", "tutorial.md", "fence-your-tools.md", "tenants.md", "resolving.md", "encryption.md")
STAGED_FAULTS = ("agents.md", "guarantees.md", "late-effects.md")  # their tools fail or hang on purpose
RESTORE_FILE = re.search(
    r"from epochfence import fenced_overwrite\n+def restore_file.*?\n\n\n",
    (ROOT / "docs/guides/writing-an-undo.md").read_text("utf-8"),
    re.S,
)[0]
VALUES = {int: 14, str: "A2", list[str]: ["Ada", "Bob"]}


def texts():
    for path in (ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))):
        if path.name not in TESTED_ELSEWHERE + STAGED_FAULTS:
            yield from ((path, block) for block in blocks(path.read_text("utf-8"), "python"))
    for path in sorted((ROOT / "examples" / "agents").glob("*.py")):
        yield path, path.read_text("utf-8")
    for path in sorted((ROOT / "processor").rglob("*.py")):
        for docstring in path.read_text("utf-8").split('"""')[1::2]:
            yield path, example_in(docstring) or ""


def is_definition(node):
    """Whether a statement sets up the tools or their backend, and runs no fence and no framework."""
    text = ast.unparse(node)
    if isinstance(node, ast.Import | ast.ImportFrom):
        return text.split()[1] in ("epochfence", "epochfence.agents", "warehouse", *sys.stdlib_module_names)
    if isinstance(node, ast.Assign | ast.AnnAssign):
        return not isinstance(node.value, ast.Call) or ast.unparse(node.value.func) in (
            "set",
            "Path",
            "sqlite3.connect",
        )
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        return node.returns is None or "@fenced" in text or ": Undo" in text
    return isinstance(node, ast.Expr) and "CREATE TABLE" in text


def rows_of(database):
    return [line for line in database.iterdump() if line.startswith("INSERT")]


def state_of(names):
    values = [value for name, value in names.items() if not name.startswith("__")]
    state = [value for value in values if isinstance(value, dict | list | set)]
    state += [rows_of(value) for value in values if isinstance(value, sqlite3.Connection)]
    state += [sorted(value.glob("*")) for value in values if isinstance(value, Path)]
    for path in Path().glob("*.db"):
        with closing(sqlite3.connect(path)) as database:
            state.append(rows_of(database))
    return state


@pytest.mark.parametrize(
    "program",
    [
        pytest.param(text, id=path.name)
        for path, text in texts()
        if re.search(r"@fenced(_\w+)?\(", text.replace("@fenced(undo=None, key=None)", ""))
    ],
)
def test_a_published_tool_passes_the_probe(program, tmp_path, monkeypatch):
    parcels = {}
    warehouse = SimpleNamespace(
        send=lambda key, parcel, depot="north": parcels.update({(key, depot): parcel}),
        cancel=lambda key, depot="north": parcels.pop((key, depot), None),
    )
    monkeypatch.setitem(sys.modules, "warehouse", warehouse)
    monkeypatch.chdir(tmp_path)
    members = set()
    teams = SimpleNamespace(
        list=lambda team: sorted(members),
        add=lambda team, name: members.add(name),
        discard=lambda team, name: members.discard(name),
    )
    contents = {}
    files = SimpleNamespace(
        read=contents.get, write=contents.__setitem__, delete=lambda path, missing_ok: contents.pop(path, None)
    )
    names = {"parcels": parcels, "members": members, "teams": teams, "contents": contents, "files": files}
    if "restore_file" in program:  # the page has defined it in an earlier block
        exec(RESTORE_FILE, names)
    exec("\n".join(map(ast.unparse, filter(is_definition, ast.parse(program).body))), names)

    tools = [value for value in names.values() if inspect.isfunction(value) and find_fenced_tool(value)]
    assert tools
    for tool in tools:
        arguments = {name: VALUES[one.annotation] for name, one in inspect.signature(tool).parameters.items()}
        report = probe_blocking(tool, arguments, observe=lambda: state_of(names))
        assert report.ok, report


def pytest_on_the_page(folder, page, *options):
    for program in blocks(page, "python"):
        (folder / program.splitlines()[0].removeprefix("# ")).write_text(program, "utf-8")
    variables = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", *options]
    return subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, timeout=120).stdout


def test_the_tests_of_the_page_pass_also_if_the_whole_suite_is_unfenced(tmp_path):
    assert "= 2 passed" in pytest_on_the_page(tmp_path, PAGE, "-o", "usefixtures=unfenced_tools")


def test_pytest_prints_the_finding_that_the_page_shows(tmp_path):
    wrong = PAGE.replace('call = ?", [undo.uuid]', 'seat = ?", [undo.args["seat"]]')
    printed = pytest_on_the_page(tmp_path, wrong)
    assert "1 failed, 1 passed" in printed
    for line in blocks(PAGE, "text")[0].splitlines():
        assert line in printed


def test_a_program_ends_although_its_probed_undo_still_hangs():
    program = """
import threading
from epochfence.agents import fenced
from epochfence.testing import probe_blocking
rows = []
tool = fenced(undo=lambda undo: threading.Event().wait())(lambda: rows.append(1))
print(probe_blocking(tool, {}, observe=rows.copy, limit=1))
"""
    assert "the undo hangs" in subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60)
