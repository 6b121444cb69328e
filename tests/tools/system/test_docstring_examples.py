"""Each public entry point has an example in its docstring, and the example runs as it stands, on a log in a file."""

import os

import pytest

from epochfence.public import PUBLIC_API
from tests.support.logs.file_log import address, end_processors
from tests.support.processes.docstring_examples import example_of, run_example

pytestmark = pytest.mark.rotating(files="programs on a file")

ENTRY_POINTS = {
    "epochfence": "Fence audit fenced fenced_create fenced_idempotent fenced_irreversible fenced_overwrite",
    "epochfence.agents": "fastmcp langchain mcp openai_agents pydantic_ai",
    "epochfence.agents.take_back": "take_back_tool",
    "epochfence.calls": "Calls",
    "epochfence.clients": """
        Compensator DecisionFilter Decisions FenceGuard FileJournal MemoryJournal Planner Terms ToolGateway blocking
        call_ids connect faust
    """,
    "epochfence.clients.operator": "Operator",
    "epochfence.clients.token": "FenceToken",
    "epochfence.settings": "load_settings",
    "epochfence.testing": "MemoryCluster Trace run",
}
REQUIRED = [f"{module}.{name}" for module, names in ENTRY_POINTS.items() for name in names.split()]
NEED_A_SERVER = ["epochfence.clients.SqlJournal", "epochfence.testing.RealCluster"]
"""tests/tools/integration/test_docstring_examples.py runs these."""
IN_ANOTHER_ENVIRONMENT = "epochfence.agents.google_adk"
"""Google's ADK has an environment of its own. tests/support/frameworks/google_adk_scenes.py runs its example."""


@pytest.fixture
def own_log(tmp_path, monkeypatch):
    for variable in [name for name in os.environ if name.startswith("EPOCHFENCE_")]:
        monkeypatch.delenv(variable)
    monkeypatch.setenv("EPOCHFENCE_LOG", address(tmp_path))
    monkeypatch.chdir(tmp_path)
    yield
    for log in tmp_path.rglob("*.epochfence"):
        end_processors(log)


@pytest.mark.parametrize("name", REQUIRED)
def test_the_example_of_an_entry_point_runs(name, own_log):
    run_example(name)


def test_the_examples_of_other_public_names_run(own_log, tmp_path, monkeypatch):
    seen = {None, *map(example_of, (*REQUIRED, *NEED_A_SERVER))}
    names = [*PUBLIC_API, *(f"{module}.{name}" for module, some in PUBLIC_API.items() for name in some.split())]
    for name in names:
        if not name.startswith(IN_ANOTHER_ENVIRONMENT) and (example := example_of(name)) not in seen:
            seen.add(example)
            folder = tmp_path / name
            folder.mkdir()
            monkeypatch.chdir(folder)
            monkeypatch.setenv("EPOCHFENCE_LOG", address(folder))
            run_example(name)
