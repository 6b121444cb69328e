"""The table of faults says on which source each row ran, and a run can continue with the rest."""

import subprocess
import tempfile
from collections import Counter
from contextlib import nullcontext

import pytest

from tests.chaos import __main__ as chaos
from tests.chaos import table
from tests.chaos.catalogue import SCENARIOS
from tests.chaos.conversations import __main__ as conversations
from tests.chaos.conversations.director import Result, has_room
from tests.chaos.stage import Outcome

FAULTS = [entry.fault for entry in SCENARIOS.values()]


@pytest.fixture
def page(tmp_path, monkeypatch):
    page = tmp_path / "faults.md"
    page.write_text("<!-- made by `make chaos` -->\n<!-- end of what `make chaos` makes -->\n")
    monkeypatch.setattr(table, "PAGE", page)
    return page


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    checkout = tmp_path / "checkout"
    subprocess.run(["git", "init", "--quiet", checkout], check=True)
    monkeypatch.setattr(table, "ROOT", checkout)
    commit(checkout, "processor/fold.py")
    return checkout


def edit(checkout, name):
    file = checkout / name
    file.parent.mkdir(exist_ok=True)
    with file.open("a") as output:
        output.write("a line\n")


def commit(checkout, name):
    """Change a file, and return the short hash of that commit."""
    edit(checkout, name)
    git = ["git", "-C", checkout, "-c", "user.name=test", "-c", "user.email=test@example.com"]
    subprocess.run([*git, "add", name], check=True)
    subprocess.run([*git, "commit", "--quiet", "--no-gpg-sign", "--message", name], check=True)
    return subprocess.check_output([*git, "rev-parse", "HEAD"], text=True)[:8]


@pytest.fixture
def passing_faults(monkeypatch):
    monkeypatch.setattr(chaos, "proxied_cluster", lambda *_: nullcontext((None, None)))
    monkeypatch.setattr(chaos, "inject_fault", lambda entry, *_: Outcome(entry.fault))


def list_stale(capsys, *names):
    capsys.readouterr()
    chaos.main(["--stale", "--list", *names])
    return [line.split()[0] for line in capsys.readouterr().out.splitlines()]


def test_the_page_has_a_row_for_every_fault():
    text = table.PAGE.read_text("utf-8")
    assert [fault for fault in FAULTS if f"\n| {fault} | " not in text] == []


def test_a_row_is_stale_if_it_has_an_older_source_or_has_failed_or_was_never_run(page, checkout, capsys):
    names = ["leader", "cut", "slow", "silent", "kill", "quota"]
    old, passed, lost, late, broken, never = (SCENARIOS[name].fault for name in names)
    older, newer = commit(checkout, "processor/fold.py"), commit(checkout, "processor/fold.py")
    table.write([Outcome(old)], FAULTS, older)
    failures = [Outcome(lost, lost=1), Outcome(late, first_s=9, limit_s=5), Outcome(broken, failed="a | b")]
    table.write([Outcome(passed), *failures], FAULTS, newer)
    assert list_stale(capsys, *names) == ["leader", *names[2:]]
    text = page.read_text("utf-8")
    assert f"| {old} | {older} | " in text
    assert f"| {never} | – | never | " in text
    assert "first decision: 9.0 (limit 5)" in text


@pytest.mark.usefixtures("page", "passing_faults")
@pytest.mark.parametrize("change", [edit, commit])
@pytest.mark.parametrize(
    ("name", "stale"),
    [
        ("processor/fold.py", ["leader"]),
        ("processor/new.py", ["leader"]),
        ("schemas/decision.avsc", ["leader"]),
        ("topics/topics.yaml", ["leader"]),
        ("hatch_build.py", ["leader"]),
        ("topics/README.md", []),
        ("tests/test_fold.py", []),
    ],
)
def test_only_a_change_of_the_source_makes_a_passed_row_stale(checkout, capsys, change, name, stale):
    assert chaos.main(["--write", "leader"]) == 0
    change(checkout, name)
    assert list_stale(capsys, "leader") == stale


@pytest.mark.usefixtures("page", "passing_faults")
def test_a_row_that_ran_on_uncommitted_changes_stays_stale(checkout, capsys):
    edit(checkout, "processor/fold.py")
    assert chaos.main(["--write", "leader"]) == 0
    assert list_stale(capsys, "leader") == ["leader"]
    subprocess.run(["git", "-C", checkout, "checkout", "--quiet", "."], check=True)
    assert list_stale(capsys, "leader") == ["leader"]


@pytest.mark.usefixtures("page", "passing_faults")
def test_a_copy_without_git_history_can_run_faults(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(table, "ROOT", tmp_path)
    assert chaos.main(["--write", "leader"]) == 0
    assert list_stale(capsys, "leader") == ["leader"]


@pytest.mark.usefixtures("page", "checkout", "passing_faults")
def test_each_portion_continues_after_the_one_before(capsys):
    for count in (1, 2):
        assert chaos.main(["--stale", "--write", "--minutes", "0"]) == 0
        assert list_stale(capsys) == list(SCENARIOS)[count:]


def test_a_conversation_run_replaces_only_its_own_row(tmp_path, monkeypatch) -> None:
    page = tmp_path / "conversations.md"
    page.write_text("<!-- made by `make chaos-conversations` --><!-- end of what `make chaos-conversations` makes -->")
    monkeypatch.setattr(table, "PAGE", page)
    head = ("| framework | log | mails | left out | wrong |", "|---|---|---|---|---|")
    old, other, new = (f"| a | file | undo | {cells} |" for cells in ("nothing | 1", "holds | 5", "nothing | 0"))
    for row in (old, other, new):
        table.write_conversation_row(head, row)
    assert [line for line in page.read_text().splitlines() if line.startswith("|")] == [*head, new, other]


@pytest.fixture
def converse(page, tmp_path, monkeypatch):
    """Run the stale rows of one framework on a file, each with the given result. Returns the modes that ran."""
    page.write_text("<!-- made by `make chaos-conversations` --><!-- end of what `make chaos-conversations` makes -->")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))

    def converse(result, *options):
        modes = []

        def act(plan, _):
            modes.append(plan.in_doubt)
            result.counts["conversations"] = plan.conversations
            return result

        monkeypatch.setattr(conversations, "act", act)
        conversations.main(["--write", "--stale", "--framework", "langgraph", "--log", "file", *options])
        return modes

    return converse


@pytest.mark.parametrize("change", [edit, commit])
def test_conversations_run_again_only_after_a_change_of_the_source(checkout, converse, change):
    assert converse(Result(), "--in-doubt", "finish") == ["finish"]
    assert converse(Result()) == ["undo"]
    assert converse(Result()) == []
    change(checkout, "processor/fold.py")
    assert converse(Result()) == ["finish", "undo"]


@pytest.mark.usefixtures("checkout")
def test_each_log_has_the_same_runs_alone_as_with_the_other(monkeypatch):
    def list_runs(*options):
        runs = []
        monkeypatch.setattr(conversations, "run", lambda *run, write: runs.append(run) or ("", True))
        conversations.main(["--framework", "langgraph", *options])
        return runs

    assert list_runs("--log", "file") + list_runs("--log", "kafka") == list_runs()


@pytest.mark.usefixtures("checkout")
@pytest.mark.parametrize(
    ("result", "options"),
    [
        (Result(wrong={"c1": ["c1-1 was added twice"]}), ()),
        (Result(errors=["calls that never end"]), ()),
        (Result(counts=Counter({"items with a person": 595})), ()),
        (Result(), ("--without", "holds")),
    ],
)
def test_a_failed_conversation_run_is_marked_and_stays_stale(page, converse, result, options):
    modes = converse(result, *options)
    assert page.read_text().count("**failed**") == len(modes) > 0
    assert converse(result, *options) == modes


@pytest.mark.usefixtures("checkout", "converse")
def test_a_conversation_run_without_an_end_is_marked_and_the_next_one_begins(page, monkeypatch):
    def act(*_):
        raise AssertionError("no answer")

    monkeypatch.setattr(conversations, "act", act)
    assert conversations.main(["--write", "--framework", "langgraph", "--log", "file"]) == 1
    assert page.read_text().count("**failed**") == 2


@pytest.mark.usefixtures("checkout")
def test_a_short_conversation_run_does_not_count_as_a_full_one(converse):
    converse(Result(), "--conversations", "10")
    assert converse(Result()) == ["finish", "undo"]


def test_conversations_on_uncommitted_changes_stay_stale(checkout, converse):
    edit(checkout, "processor/fold.py")
    converse(Result())
    assert converse(Result()) == ["finish", "undo"]


def test_no_conversation_begins_while_many_straggle():
    assert has_room([1] * 100 + [600], round_trip_s=0.1)
    assert not has_room([1] * 100, round_trip_s=1)
    assert not has_room([600] * 20, round_trip_s=0.1)
