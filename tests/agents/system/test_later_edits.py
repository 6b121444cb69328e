"""An agent writes real files, a person edits them, and an operator follows the alert of the rollback."""

import shlex
from pathlib import Path

import pytest

from epochfence import Fence, fenced_overwrite
from epochfence.stories.commands import suggest_commands
from tests.support.logs.file_log import address
from tests.support.processes.verbs import run_verb
from tests.support.waiting import until


def restore(undo):
    path = Path(undo.args["path"])
    if undo.before is None:
        path.unlink(missing_ok=True)
    else:
        path.write_text(undo.before)


def read(args):
    path = Path(args["path"])
    return path.read_text() if path.exists() else None


@fenced_overwrite(resource=lambda args: args["path"], before=read, undo=restore, timeout=60)
def write_file(path: str, text: str) -> None:
    Path(path).write_text(text)


def test_a_rollback_restores_only_untouched_files_until_an_operator_forces_it(folder: Path):
    project = folder / "project"
    project.mkdir()
    for name in ("untouched", "edited", "deleted"):
        (project / name).write_text("old")
    alerts = []

    def read_project():
        return {path.name: path.read_text() for path in project.iterdir()}

    def follow_alert(name, option):
        (alert,) = [alert for alert in alerts if f"/{name}/" in alert.call_id]
        (command,) = [one.command for one in suggest_commands(alert) if option in one.command]
        ran = run_verb(*shlex.split(command)[1:])
        assert ran.returncode == 0, ran.stderr.decode()

    with Fence.start([write_file], connection=address(folder), on_attention=alerts.append, tenant=None) as fence:
        for name in ("untouched", "edited", "deleted", "created", "adopted"):
            with fence.step("chat", step=name, tool_call_id="a"):
                write_file(str(project / name), "the agent's")
        for name in ("edited", "adopted"):
            (project / name).write_text("the user's")
        (project / "deleted").unlink()

        report = fence.rollback_blocking("chat")
        assert read_project() == {"untouched": "old", "edited": "the user's", "adopted": "the user's"}
        assert (len(report.undone), len(report.not_undone)) == (2, 3)

        until(lambda: len(alerts) == 3, "each spared file has its alert")
        follow_alert("adopted", "--keep")
        follow_alert("edited", "--force")
        until(lambda: (project / "edited").read_text() == "old", "the forced undo has run")

    assert read_project() == {"untouched": "old", "edited": "old", "adopted": "the user's"}


@pytest.mark.parametrize("words", [["7", "--keep"], ["7", "--no-effect"], ["--tool", "write_file"]])
def test_force_takes_one_call_and_no_other_resolution(folder: Path, words):
    ran = run_verb("resolve", *words, "--force", "--log", address(folder))

    assert ran.returncode == 2
    assert b"--force" in ran.stderr
