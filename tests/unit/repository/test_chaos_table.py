"""The table of faults says what was run under which rules, and a run can continue with the rest."""

from contextlib import nullcontext

import pytest

from epochfence.protocol.vocabulary import RULES_VERSION
from tests.chaos import __main__ as chaos
from tests.chaos import table
from tests.chaos.catalogue import SCENARIOS
from tests.chaos.stage import Outcome

FAULTS = [entry.fault for entry in SCENARIOS.values()]


@pytest.fixture
def page(tmp_path, monkeypatch):
    page = tmp_path / "faults.md"
    page.write_text("<!-- made by `make chaos` -->\n<!-- end of what `make chaos` makes -->\n")
    monkeypatch.setattr(table, "PAGE", page)
    return page


def test_the_page_has_a_row_for_every_fault():
    text = table.PAGE.read_text("utf-8")
    assert [fault for fault in FAULTS if f"\n| {fault} | " not in text] == []


def test_a_row_is_stale_if_it_has_older_rules_or_has_failed_or_was_never_run(page, monkeypatch, capsys):
    names = ["leader", "cut", "slow", "silent", "kill", "quota"]
    old, passed, lost, late, broken, never = (SCENARIOS[name].fault for name in names)
    with monkeypatch.context() as earlier:
        earlier.setattr(table, "RULES_VERSION", RULES_VERSION - 1)
        table.write([Outcome(old)], FAULTS)
    failures = [Outcome(lost, lost=1), Outcome(late, first_s=9, limit_s=5), Outcome(broken, failed="a | b")]
    table.write([Outcome(passed), *failures], FAULTS)
    chaos.main(["--stale", "--list", *names])
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()] == ["leader", *names[2:]]
    text = page.read_text("utf-8")
    assert f"| {old} | {RULES_VERSION - 1} | " in text
    assert f"| {never} | – | never | " in text
    assert "first decision: 9.0 (limit 5)" in text


def test_each_portion_continues_after_the_one_before(page, monkeypatch):
    monkeypatch.setattr(chaos, "proxied_cluster", lambda *_: nullcontext((None, None)))
    monkeypatch.setattr(chaos, "inject_fault", lambda entry, *_: Outcome(entry.fault))
    for count in (1, 2):
        assert chaos.main(["--stale", "--write", "--minutes", "0"]) == 0
        assert table.up_to_date() == set(FAULTS[:count])


def test_a_conversation_run_replaces_only_its_own_row(tmp_path, monkeypatch) -> None:
    page = tmp_path / "conversations.md"
    page.write_text("<!-- made by `make chaos-conversations` --><!-- end of what `make chaos-conversations` makes -->")
    monkeypatch.setattr(table, "PAGE", page)
    head = ("| framework | log | mails | left out | wrong |", "|---|---|---|---|---|")
    old, other, new = (f"| a | file | undo | {cells} |" for cells in ("nothing | 1", "holds | 5", "nothing | 0"))
    for row in (old, other, new):
        table.write_conversation_row(head, row)
    assert [line for line in page.read_text().splitlines() if line.startswith("|")] == [*head, new, other]
