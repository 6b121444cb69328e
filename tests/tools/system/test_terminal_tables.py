"""What the listing commands show on a terminal, and their advice for a mistaken call id or log."""

import asyncio
from pathlib import Path

import pytest
from typer.testing import CliRunner

from epochfence.agents import Fence, fenced
from epochfence.cli.main import app
from epochfence.errors import EpochfenceError
from tests.support.processes.verbs import on_a_terminal

CALL_ID = "step/trip/1/a/0"


@fenced(undo=lambda undo: None)
async def book() -> str:
    return "booked"


@pytest.fixture(scope="module")
def log_option(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Select a log with one call, which was rolled back."""
    address = f"file:{tmp_path_factory.mktemp('terminal')}/log"

    async def book_and_roll_back() -> None:
        async with Fence.open([book], tenant=None) as fence:
            with fence.step("trip", step=1, tool_call_id="a"):
                await book()
            await fence.rollback("trip")

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("EPOCHFENCE_LOG", address)
        asyncio.run(book_and_roll_back())
    return f"--log={address}"


@pytest.mark.parametrize(
    ("command", "expected"),
    [("table", "1 call: 1 undone"), ("decisions", "state query"), ("undo --conversation trip", "undone")],
)
def test_tables_fit_and_lead_with_call_tool_and_outcome(log_option: str, command: str, expected: str) -> None:
    output = on_a_terminal(80, *command.split(), log_option)
    header, first_row, *_ = lines = output.splitlines()
    assert header.split()[:3] == ["CALL", "TOOL", "OUTCOME"]
    assert first_row.startswith(CALL_ID)
    assert first_row.index("book") == header.index("TOOL")
    assert max(map(len, lines)) <= 80
    assert expected in output
    assert "TIMEOUT" not in output


def test_the_timeline_names_the_sender_once(log_option: str) -> None:
    assert "TOOL_CALL from 'agent'\n" in on_a_terminal(80, "audit", "timeline", CALL_ID, log_option)


@pytest.mark.parametrize("command", ["table", "audit timeline", "undo", "resolve"])
@pytest.mark.parametrize("argument", ["trip", "e4972a83-db3e-51d7-81b3-4c9ddcd9b565"])
def test_an_unknown_id_gets_a_search_command(log_option: str, command: str, argument: str) -> None:
    result = CliRunner().invoke(app, [*command.split(), argument, log_option], env={"EPOCHFENCE_LOG": None})
    assert f"`epochfence audit find {argument} --log " in f"{result.output}{result.exception}"


@pytest.mark.parametrize(("selection", "exit_code"), [("7", 1), ("--conversation=7", 2)])
def test_undo_creates_no_log_at_a_mistyped_path(tmp_path: Path, selection: str, exit_code: int) -> None:
    with pytest.raises(EpochfenceError, match="typo does not exist") as raised:
        CliRunner().invoke(
            app, ["undo", selection], env={"EPOCHFENCE_LOG": f"file:{tmp_path}/typo"}, catch_exceptions=False
        )
    assert raised.value.exit_code == exit_code
    assert not list(tmp_path.glob("typo*"))
