"""What an auditor, an operator and a rollback are told about a log that was restored."""

import json
from contextlib import suppress

import pytest

from epochfence import Fence, fenced_create, fenced_irreversible, this_call
from epochfence.agents import NotDone, TooEarlyError
from epochfence.clients import NoEffect
from epochfence.errors import UsageError
from epochfence.operations.importing.writer import require_exact_transactions
from tests.support.fixtures import end_processors
from tests.support.processes.verbs import run_verb
from tests.support.waiting import until


@pytest.fixture
def logs(tmp_path):
    paths = [tmp_path / f"{name}.epochfence" for name in ("old", "new", "newest")]
    yield [f"file:{path}" for path in paths]
    for path in paths:
        end_processors(path)


def verb(log, *words):
    done = run_verb(*map(str, words), "--log", log)
    assert done.returncode == 0, done.stderr
    return done.stdout.decode()


def test_each_restore_is_named_and_so_is_the_uuid_of_a_later_run(logs, tmp_path):
    old, new, newest = logs
    uuids = []

    @fenced_irreversible(key="invoice", timeout=600)
    def mail(invoice: int) -> str:
        uuids.append(this_call().uuid)
        if len(uuids) == 1:
            verb(old, "backup", tmp_path / "backup")
            raise NoEffect("try again")
        return "sent"

    with Fence.start([mail], connection=old, tenant=None):
        with pytest.raises(NotDone):
            mail(7)
        mail(7)
    point = verb(new, "import", tmp_path / "backup").split("point 1 of ")[1].split(". Reconcile")[0]
    for command in ("verify", "report"):
        assert f"from the recovery point {point}" in " ".join(verb(new, "audit", command).split())

    assert json.loads(verb(new, "resolve", "--cause", "restore", "--json"))["uuids"][:2] == uuids
    (tmp_path / "found").write_text(uuids[1])
    assert "kept" in verb(new, "resolve", "--cause", "restore", "--ids", tmp_path / "found", "--keep", "--apply")

    verb(new, "audit", "export", tmp_path / "export")
    verb(newest, "import", tmp_path / "export")
    assert len(json.loads(verb(newest, "audit", "verify", "--json"))["restores"]) == 2


def test_a_mail_that_was_in_doubt_at_the_point_is_listed_with_the_uuid_of_its_resend(logs, tmp_path):
    old, new, _ = logs
    uuids = []

    @fenced_irreversible(key="invoice", timeout=1, settle=0)
    def mail(invoice: int) -> str:
        uuids.append(this_call().uuid)
        if len(uuids) == 1:
            raise ConnectionResetError
        return "sent"

    def report(fence, **fields):
        with suppress(TooEarlyError):
            fence.resolve_blocking(uuids[0], by="support", **fields)
            return True

    with Fence.start([mail], connection=old, tenant=None) as fence:
        with pytest.raises(NotDone):
            mail(7)
        until(lambda: verb(old, "resolve", "--tool", "mail", "--json"))
        verb(old, "backup", tmp_path / "backup")
        until(lambda: report(fence, happened=False))
        mail(7)
    assert "The outcome of 1 call" in verb(new, "import", tmp_path / "backup")
    assert json.loads(verb(new, "resolve", "--cause", "restore", "--json"))["uuids"][:2] == uuids

    with Fence.start([mail], connection=new, tenant=None) as fence:
        assert [call.uuid for call in fence.in_doubt_blocking()] == uuids[:1]
        until(lambda: report(fence, happened=True, result="sent"))
        assert (mail(7), len(uuids)) == ("sent", 2)
    verb(new, "audit", "verify")


def test_a_rollback_of_a_kept_transaction_reports_what_the_backend_has(logs, tmp_path):
    old, new, _ = logs
    seats = {}

    @fenced_create(undo=lambda undo: seats.pop(undo.uuid, None))
    def book(seat: int) -> str:
        seats[this_call().uuid] = seat
        return "booked"

    with (
        Fence.start([book], connection=old) as fence,
        fence.step("chat", step=1, tool_call_id="a"),
        fence.transaction("trip", timeout=600),
    ):
        book(12)
        verb(old, "backup", tmp_path / "backup")
        transaction = fence.calls_of_blocking("chat")[0].call_id
    verb(new, "import", tmp_path / "backup")
    verb(new, "resolve", transaction, "--keep")
    with Fence.start([book], connection=new) as fence:
        assert [call.stands for call in fence.calls_of_blocking("chat")] == [True, True]
        report = fence.rollback_blocking("chat")
        assert (seats, list(report.not_undone)) == ({}, [])
        assert [call.stands for call in fence.calls_of_blocking("chat")] == [False, False]


def test_redpanda_is_refused_before_it_would_shift_an_offset():
    require_exact_transactions("q1Sh-9_ISia_zwGINzRvyQ")
    with pytest.raises(UsageError, match="Nothing was written"):
        require_exact_transactions("redpanda.5c3b8a0e-7d52-4f61-9a44-0e2f6b1c7d93")
