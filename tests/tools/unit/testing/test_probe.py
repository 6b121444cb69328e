"""`probe` judges right and wrong tools. Each check has a wrong tool that no other check catches."""

import asyncio
import sqlite3
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import date
from itertools import count

import pytest
from structlog.testing import capture_logs

from epochfence.agents import fenced, is_refusal, this_call
from epochfence.errors import UsageError
from epochfence.testing import ProbeCheck, probe, probe_blocking, run
from tests.support.tool_defaults import fenced_with_defaults

QUICK = {"timeout": 0.05, "settle": 0.02}
PATIENT = {"timeout": 3600, "settle": 3600}
"""A probe that waited for these would exceed the limit of the test."""


class NoSuchSeatError(Exception):
    pass


class Bookings:
    """A backend with generated ids and a search, and a right tool for it. Each subclass changes one thing."""

    lag_s = 0
    options = ()

    def __init__(self):
        self.rows = {}
        self.ids = count(1)

    def search(self, **wanted):
        indexed = {number: row for number, row in self.rows.items() if row["at"] + self.lag_s <= time.monotonic()}
        return next((number for number, row in indexed.items() if wanted.items() <= row.items()), None)

    def book(self, seat: int) -> int:
        if seat < 0:
            raise NoSuchSeatError(seat)
        number = next(self.ids)
        self.rows[number] = {"seat": seat, "call": this_call().uuid, "at": time.monotonic()}
        return number

    def undo(self, undo):
        self.rows.pop(undo.result or self.search(call=undo.uuid), None)

    lookup = None

    def observe(self):
        return self.rows

    def probed(self, times, *, reset=True, **more):
        options = {"undo": self.undo, "lookup": self.lookup, "no_effect": NoSuchSeatError, **dict(self.options)}
        tool = fenced_with_defaults(**options, **times)(self.book)
        more = {"observe": self.observe, "reset": self.rows.clear if reset else None, "refused": {"seat": -1}, **more}
        return probe_blocking(tool, {"seat": 12}, **more)


# ---- right tools ----------------------------------------------------------------------------------------------------


class WithLookup(Bookings):
    def lookup(self, call):
        return self.search(call=call.uuid)


class FinishedByLookup(WithLookup):
    options = (("undo", None), ("in_doubt", "finish"))


class GetsItsAnswerFromLookup(WithLookup):
    def undo(self, undo):
        self.rows.pop(undo.result, None)


class Idempotent(Bookings):
    options = (("idempotent", True), ("in_doubt", "finish"))

    def book(self, seat: int) -> int:
        return self.search(call=this_call().uuid) or super().book(seat)


class UniqueSeats(Bookings):
    def book(self, seat: int) -> int:
        if self.search(seat=seat):
            raise ValueError("the seat is taken")
        return super().book(seat)


class AcceptsOneRequestEver(UniqueSeats, WithLookup):
    options = (("undo", None), ("in_doubt", "finish"), ("idempotent", True))


class Keyed(Bookings):
    options = (("key", "seat"),)

    def undo(self, undo):
        self.rows.pop(self.search(call=undo.uuid), None)

    def lookup(self, call):
        return self.search(seat=call.args["seat"])


class KeepsCancelledRows(Bookings):
    def undo(self, undo):
        self.rows.get(self.search(call=undo.uuid), {})["cancelled"] = True

    def observe(self):
        return (number for number, row in self.rows.items() if "cancelled" not in row)


class RefusesLateRequests(Bookings):
    undone = frozenset()

    def book(self, seat: int) -> int:
        if this_call().uuid in self.undone:
            raise PermissionError("fenced")
        return super().book(seat)

    def undo(self, undo):
        self.undone |= {undo.uuid}
        super().undo(undo)


class ReturnsItsErrors(Bookings):
    options = (("refused", lambda answer: answer == -1),)

    async def book(self, seat: int) -> int:
        this_call().heartbeat()
        return -1 if seat < 0 else super().book(seat)


RIGHT = [Bookings, WithLookup, FinishedByLookup, GetsItsAnswerFromLookup, Idempotent, UniqueSeats, Keyed]
RIGHT += [AcceptsOneRequestEver, KeepsCancelledRows, RefusesLateRequests, ReturnsItsErrors]


@pytest.mark.parametrize("reset", [True, False])
@pytest.mark.parametrize("backend", RIGHT)
def test_a_right_tool_passes_without_waiting(backend, reset):
    report = backend().probed(PATIENT, reset=reset)
    assert report.ok, report
    assert all("tool" in reason for reason in report.skipped.values()), report
    assert set(report.lags_s.values()) == {0}
    has_undo = ("undo", None) not in backend.options
    assert report.left_behind.startswith("nothing" if reset or has_undo else "observe now shows {1:")


# ---- wrong tools ----------------------------------------------------------------------------------------------------


class Unobserved(Bookings):
    def observe(self):
        return []


class RaisesIfNothingHappened(KeepsCancelledRows):
    def undo(self, undo):
        self.rows[self.search(call=undo.uuid)]["cancelled"] = True


class MisreadsItsAnswer(Bookings):
    def undo(self, undo):
        self.rows.pop(str(undo.result) if undo.result else self.search(call=undo.uuid), None)


class RefundsTwice(Bookings):
    def undo(self, undo):
        row = self.rows.get(self.search(call=undo.uuid), {})
        row["refunds"] = row.get("refunds", 0) + 1

    def observe(self):
        return sum(1 - row.get("refunds", 0) for row in self.rows.values())


class NeedsItsAnswer(GetsItsAnswerFromLookup):
    lookup = None


class UndoesOnlyOnce(Bookings):
    undone = frozenset()

    def undo(self, undo):
        if undo.uuid not in self.undone:
            super().undo(undo)
        self.undone |= {undo.uuid}


class DeletesByArguments(UniqueSeats):
    def undo(self, undo):
        self.rows.pop(self.search(seat=undo.args["seat"]), None)


class ReusesIds(Bookings):
    def book(self, seat: int) -> int:
        self.ids = count(max(self.rows, default=0) + 1)
        return super().book(seat)


class ReturnsAnExistingRow(Bookings):
    def book(self, seat: int) -> int:
        return self.search(seat=seat) or super().book(seat)


class IgnoresKeys(Bookings):
    options = Idempotent.options


class RefusesItsRetry(UniqueSeats):
    options = Idempotent.options


class FindsAnEmptyDict(FinishedByLookup):
    def lookup(self, call):
        return super().lookup(call) or {}


class SearchesForAnotherKey(FinishedByLookup):
    def lookup(self, call):
        return self.search(call=call.key)


class SearchesByArguments(FinishedByLookup):
    lookup = Keyed.lookup


class FindsACancelledRow(KeepsCancelledRows, Keyed):
    pass


class DeclaresNoRefusal(Bookings):
    options = (("undo", None), ("no_effect", ()))


class ReturnsUndeclaredErrors(ReturnsItsErrors):
    options = ()


class WritesBeforeItsRefusal(Bookings):
    def book(self, seat: int) -> int:
        number = super().book(abs(seat))
        if seat < 0:
            raise NoSuchSeatError(seat)
        return number


class FindsItsRefusedCall(WithLookup):
    options = (("no_effect", ()),)

    def book(self, seat: int) -> int:
        number = super().book(abs(seat))
        if seat < 0:
            self.rows[number]["declined"] = True
            raise NoSuchSeatError(seat)
        return number

    def observe(self):
        return [number for number, row in self.rows.items() if "declined" not in row]


class Yields(Bookings):
    def book(self, seat: int):
        yield super().book(seat)


class DeclaresAnAnswerThatCannotBeStored(Bookings):
    def book(self, seat: int) -> threading.Thread:
        return super().book(seat)


WRONG = {
    FindsItsRefusedCall: ProbeCheck.REFUSAL,
    Yields: ProbeCheck.FENCE_OPENS,
    DeclaresAnAnswerThatCannotBeStored: ProbeCheck.FENCE_OPENS,
    Unobserved: ProbeCheck.EFFECT,
    RaisesIfNothingHappened: ProbeCheck.UNDO_WITHOUT_EFFECT,
    MisreadsItsAnswer: ProbeCheck.UNDO_WITH_ANSWER,
    RefundsTwice: ProbeCheck.UNDO_TWICE,
    NeedsItsAnswer: ProbeCheck.UNDO_WITHOUT_ANSWER,
    UndoesOnlyOnce: ProbeCheck.UNDO_LATE_EFFECT,
    DeletesByArguments: ProbeCheck.UNDO_SPARES_EQUAL_CALL,
    ReturnsAnExistingRow: ProbeCheck.UNDO_SPARES_EQUAL_CALL,
    ReusesIds: ProbeCheck.UNDO_SPARES_NEWER_RECORD,
    IgnoresKeys: ProbeCheck.ONE_EFFECT_PER_KEY,
    RefusesItsRetry: ProbeCheck.ONE_EFFECT_PER_KEY,
    FindsAnEmptyDict: ProbeCheck.LOOKUP_BEFORE_CALL,
    SearchesForAnotherKey: ProbeCheck.LOOKUP_AFTER_CALL,
    SearchesByArguments: ProbeCheck.LOOKUP_IGNORES_EQUAL_CALL,
    FindsACancelledRow: ProbeCheck.LOOKUP_IGNORES_EQUAL_CALL,
    DeclaresNoRefusal: ProbeCheck.REFUSAL,
    ReturnsUndeclaredErrors: ProbeCheck.REFUSAL,
    WritesBeforeItsRefusal: ProbeCheck.REFUSAL,
}
ONE_CUSTOMER_CHECKS = set(ProbeCheck) - {ProbeCheck.TENANTS_STAY_APART}  # see agents/test_tenants.py


@pytest.mark.parametrize("reset", [True, False])
@pytest.mark.parametrize("backend", WRONG)
def test_a_wrong_tool_fails_exactly_its_check(backend, reset):
    report = backend().probed(QUICK, reset=reset)
    assert report.failed == [WRONG[backend]], report
    assert not report.ok
    assert sorted([*report.passed, *report.failed, *report.skipped]) == sorted(ONE_CUSTOMER_CHECKS)


def test_each_check_has_a_wrong_tool():
    assert set(WRONG.values()) == ONE_CUSTOMER_CHECKS - {ProbeCheck.NETWORK_FAULTS}  # see test_probe_network.py


# ---- lag ------------------------------------------------------------------------------------------------------------


class TrustsItsSearch(Bookings):
    def undo(self, undo):
        self.rows.pop(self.search(call=undo.uuid), None)


class SearchesItsNeighbour(Bookings):
    def undo(self, undo):
        self.rows.pop(undo.result or self.search(seat=undo.args["seat"]), None)


class ObservedThroughItsSearch(Bookings):
    def observe(self):
        return [row for row in self.rows.values() if self.search(call=row["call"])]


class IgnoresKeysUnseen(ObservedThroughItsSearch):
    options = (("undo", None), ("idempotent", True))


@pytest.mark.alone
def test_a_lagging_search_is_measured_and_hides_no_fault():
    cases = [
        (WithLookup, 5, []),
        (FinishedByLookup, 0.01, [ProbeCheck.LOOKUP_AFTER_CALL]),
        (Bookings, 0.01, [ProbeCheck.UNDO_WITHOUT_ANSWER]),
        (TrustsItsSearch, 0.6, [ProbeCheck.UNDO_WITH_ANSWER]),
        (SearchesItsNeighbour, 0.6, [ProbeCheck.UNDO_SPARES_EQUAL_CALL]),
        (IgnoresKeysUnseen, 0.6, [ProbeCheck.ONE_EFFECT_PER_KEY]),
    ]

    def probed(case):
        backend = case[0]()
        backend.lag_s = 0.4
        return backend.probed({"timeout": 1, "settle": case[1]})

    with ThreadPoolExecutor(len(cases)) as pool:
        for (_, settle, failed), report in zip(cases, pool.map(probed, cases), strict=True):
            assert report.failed == failed, report
            assert max(report.lags_s.values()) > 0.1
            assert f"settle is {settle} s" in report


# ---- kinds of tools and values --------------------------------------------------------------------------------------


@pytest.mark.parametrize(("column", "failed"), [("call", []), ("seat", [ProbeCheck.UNDO_SPARES_EQUAL_CALL])])
def test_a_resource_does_not_excuse_deleting_by_arguments(column, failed):
    database = sqlite3.connect(":memory:", check_same_thread=False, isolation_level=None)
    database.row_factory = sqlite3.Row
    database.execute("CREATE TABLE seats (seat PRIMARY KEY, call)")

    def release(undo):
        database.execute(f"DELETE FROM seats WHERE {column} = :{column}", {"call": undo.uuid, **undo.args})

    @fenced_with_defaults(undo=release, resource=lambda args: args["seat"], no_effect=is_refusal, **QUICK)
    def book(seat: int, /) -> None:
        database.execute("INSERT INTO seats VALUES (?, ?)", [seat, this_call().uuid])

    assert probe_blocking(book, {"seat": 12}, observe=lambda: database.execute("SELECT * FROM seats")).failed == failed
    database.close()


def test_a_method_that_overwrites_a_value_passes():
    days = {7: date(2030, 1, 1)}

    async def read_day(args) -> date:
        return days[args["order"]]

    async def observe():
        return days.items()

    class Orders:
        table = days

        @fenced_with_defaults(
            undo=lambda undo: days.update({int(undo.labels["order"]): undo.before}),
            lookup=lambda call: "moved" if days[7] == call.args["day"] else None,
            labels=lambda args: {"order": args["order"]},
            resource=lambda args: args["order"],
            before=read_day,
            **PATIENT,
        )
        async def move(self, order: int, day: date) -> str:
            self.table[order] = day
            return "moved"

    report = run(probe(Orders().move, {"order": 7, "day": date(2031, 2, 2)}, observe=observe))
    assert report.ok, report
    assert days == {7: date(2030, 1, 1)}


@dataclass
class Receipt:
    call: str


@pytest.mark.parametrize(
    ("find", "error"),
    [
        (lambda undo: undo.result.call if undo.result else undo.uuid, "AttributeError"),
        (lambda undo: undo.args["card"] and undo.uuid, "card"),
        (lambda undo: this_call().uuid, "this_call()"),
        (lambda undo: next(iter([])), "StopIteration"),
    ],
)
def test_an_undo_gets_only_stored_values(find, error):
    charges = {}

    @fenced_with_defaults(undo=lambda undo: charges.pop(find(undo), None), unlogged="card", **QUICK)
    def charge(items: list[str], card: str) -> Receipt:
        charges[this_call().uuid] = items.pop()
        return Receipt(this_call().uuid)

    report = probe_blocking(charge, {"items": ["tea"], "card": "4242"}, observe=lambda: charges, reset=charges.clear)
    assert error in report.findings[0].problem
    assert "IndexError" not in report


@pytest.mark.parametrize(("kind", "is_right"), [(Bookings, True), (Keyed, True), (NeedsItsAnswer, False)])
def test_inner_calls_are_undone_and_not_repeated(kind, is_right):
    backend = kind()
    book = fenced_with_defaults(undo=backend.undo, **dict(kind.options))(backend.book)

    @fenced_with_defaults(undo=lambda undo: None, idempotent=True, **QUICK)
    def book_pair(seat: int) -> list[int]:
        return [book(seat), book(seat + 1)]

    report = probe_blocking(book_pair, {"seat": 12}, observe=backend.observe)
    assert report.ok is is_right, report


# ---- the report -----------------------------------------------------------------------------------------------------


def test_a_failed_assertion_shows_the_whole_lesson():
    report = DeletesByArguments().probed(QUICK)
    with pytest.raises(AssertionError) as failure:
        assert report.ok, report
    for line in (
        "FAILED undo-spares-equal-call: the undo of call B changed the effect of call A",
        "2. call B has equal arguments, and its request is lost",
        "expected:  {5: {'seat': 12",
        "observed:  {}",
        "usual fix: Find a created record by undo.uuid",
        "not run:     one-effect-per-key (the tool is not declared idempotent)",
        "real writes: 6 by the tool",
        "left behind: nothing",
    ):
        assert line in str(failure.value)


def test_a_record_of_the_undo_gets_its_own_hint():
    backend = KeepsCancelledRows()
    assert "only the active records" in backend.probed(QUICK, observe=lambda: backend.rows).findings[0].fix
    assert "only the active records" not in NeedsItsAnswer().probed(QUICK).findings[0].fix


def test_an_undo_that_returns_before_its_work_is_done_gets_a_note():
    class InTheBackground(Bookings):
        pending = None

        def undo(self, undo):
            self.pending = undo

        def observe(self):
            rows = dict(self.rows)
            if self.pending is not None:
                super().undo(self.pending)
            return rows

    assert "background task" in InTheBackground().probed(PATIENT).notes[0]


@pytest.mark.filterwarnings("error")
def test_a_backend_that_never_takes_the_arguments_again_is_no_silent_pass():
    class Both(UniqueSeats, KeepsCancelledRows):
        pass

    with capture_logs() as logs:
        report = Both().probed(PATIENT, reset=False)
    assert any("incomplete" in entry["event"] for entry in logs)
    assert "reset=" in report.skipped[ProbeCheck.UNDO_WITHOUT_ANSWER]
    assert not report.ok
    assert "reset=" in report.incomplete
    assert "INCOMPLETE" in report


@pytest.mark.parametrize(
    ("observe", "problem"), [(time.monotonic_ns, "two readings differ"), (lambda: 1 / 0, "observe raised ZeroDiv")]
)
def test_a_useless_observe_is_found_before_any_write(observe, problem):
    report = Bookings().probed(PATIENT, observe=observe)
    assert problem in report
    assert (report.ok, report.calls) == (False, 0)


@pytest.mark.parametrize(("part", "is_async"), [("book", 0), ("undo", 0), ("lookup", 1), ("observe", 1)])
def test_a_function_that_hangs_is_a_finding(part, is_async):
    released = threading.Event()

    async def hang(undo=None):
        await asyncio.Event().wait()

    backend = WithLookup()
    block = (lambda seat: released.wait()) if part == "book" else (lambda undo: released.wait())
    setattr(backend, part, hang if is_async else block)
    report = backend.probed(PATIENT, limit=0.5)
    released.set()
    (finding,) = report.findings
    assert f"{part.replace('book', 'tool')} hangs" in finding.problem
    assert report.left_behind.startswith("unknown")


@pytest.mark.parametrize("mistake", [{"tool": print}, {"arguments": [12]}, {"observe": {}}, {"limit": 0}])
def test_a_wrong_argument_of_the_probe_is_refused(mistake):
    right = {"tool": fenced(undo=None, key=None)(Bookings().book), "arguments": {"seat": 12}, "observe": list}
    with pytest.raises(UsageError):
        probe_blocking(**right | mistake)


@pytest.mark.parametrize("mistake", [None, ProbeCheck.UNDO_SPARES_EQUAL_CALL, ProbeCheck.LOOKUP_IGNORES_EQUAL_CALL])
def test_a_keyed_tool_must_leave_the_call_with_another_key_alone(mistake):
    tickets, senders = {}, {}

    def cancel(undo):
        if mistake is ProbeCheck.UNDO_SPARES_EQUAL_CALL and undo.args["order"] not in tickets:
            tickets.clear()
        if senders.get(undo.args["order"]) == undo.uuid:
            tickets.pop(undo.args["order"], None)

    def find(call):
        is_by_recipient = mistake is ProbeCheck.LOOKUP_IGNORES_EQUAL_CALL
        is_found = call.args["to"] in tickets.values() if is_by_recipient else call.args["order"] in tickets
        return "sent" if is_found else None

    @fenced(undo=cancel, lookup=find, settle=10, deferred=False, key=lambda args: args["order"])
    def send(order: int, to: str) -> str:
        if order not in tickets:
            tickets[order], senders[order] = to, this_call().uuid
        return "sent"

    report = probe_blocking(send, {"order": 1, "to": "a@example.com"}, observe=lambda: tickets, other={"order": 2})
    assert report.failed == ([mistake] if mistake else []), report
