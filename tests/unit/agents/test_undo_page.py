"""The three cases of docs/writing-an-undo.md, against backends that are slow or lose their answers."""

import asyncio
import sqlite3
import sys
from contextlib import closing
from types import SimpleNamespace

import pytest

from epochfence.agents import Fence, NotDone
from epochfence.testing import MemoryCluster, run
from tests.support.processes.tutorial import blocks
from tests.support.processes.verbs import ROOT

PROGRAMS = blocks((ROOT / "docs" / "writing-an-undo.md").read_text("utf-8"), "python")
LONG_AFTER_S = 300


class CardDeclinedError(Exception):
    pass


class Backend:
    """Carries out each write in the next way of `faults`, or at once."""

    def __init__(self):
        self.faults = []

    async def write(self, effect):
        fault = self.faults.pop(0) if self.faults else None
        if fault == "answers late":
            await asyncio.sleep(40)
        if fault in (None, "answers late"):
            return effect()
        if fault == "loses its answer":
            effect()
        if fault == "lands after the error":
            asyncio.get_running_loop().call_later(12, effect)
        raise TimeoutError(fault)


class Payments(Backend):
    def __init__(self):
        super().__init__()
        self.charges, self.refunds = {}, {}

    async def charge(self, order, cents, *, reference, idempotency_key):
        if cents > 100_000:
            raise CardDeclinedError
        await self.write(lambda: self.charges.setdefault(idempotency_key, (reference, cents)))
        return idempotency_key

    async def find(self, *, reference):
        return next((charge for charge, (given, _) in self.charges.items() if given == reference), None)

    async def refund(self, charge, *, idempotency_key):
        await self.write(lambda: self.refunds.setdefault(idempotency_key, self.charges[charge][1]))

    def paid(self):
        return sum(cents for _, cents in self.charges.values()) - sum(self.refunds.values())


class Database(Backend):
    def __init__(self, connection):
        super().__init__()
        self.connection = connection
        connection.execute("CREATE TABLE orders AS SELECT 7 AS id, 'old street' AS address")

    async def value(self, statement, *values):
        return self.connection.execute(statement, values).fetchone()[0]

    async def execute(self, statement, *values):
        await self.write(lambda: self.connection.execute(statement, values))

    def address(self):
        return self.connection.execute("SELECT address FROM orders").fetchone()[0]


class Mail(Backend):
    def __init__(self):
        super().__init__()
        self.sent = []

    async def send(self, to, text, *, reference):
        await self.write(lambda: self.sent.append(reference))
        return await self.find(reference=reference)

    async def find(self, *, reference):
        return f"mail {self.sent.index(reference) + 1}" if reference in self.sent else None


@pytest.fixture
def shop(monkeypatch):
    with closing(sqlite3.connect(":memory:")) as connection:
        shop = SimpleNamespace(
            payments=Payments(), database=Database(connection), mail=Mail(), CardDeclined=CardDeclinedError
        )
        monkeypatch.setitem(sys.modules, "shop", shop)
        yield shop


def make_calls(name, *calls):
    """Call a tool of the page, each time in a new step. Returns the answers, and the calls that a person was told."""
    names, answers, told = {}, [], []
    for program in PROGRAMS:
        exec(program, names)

    async def tell(story):
        told.append(story.call_id)

    async def scene():
        async with Fence.open([names[name]], connection=MemoryCluster().connect(), on_attention=tell) as fence:
            for step, arguments in enumerate(calls):
                with fence.step("chat", step=step, tool_call_id="a"):
                    try:
                        answers.append(await names[name](*arguments))
                    except (NotDone, CardDeclinedError) as error:
                        answers.append(type(error))
            await asyncio.sleep(LONG_AFTER_S)

    run(scene())
    return answers, told


FAULTS = ["answers late", "loses its answer", "lands after the error", "never gets the request"]


@pytest.mark.parametrize("fault", FAULTS)
def test_a_charge_in_doubt_is_refunded_and_the_other_charge_of_its_order_stays(shop, fault):
    shop.payments.faults = [None, fault]
    answers, told = make_calls("charge_card", (7, 500), (7, 30))
    assert (answers[1], shop.payments.paid(), told) == (NotDone, 500, [])


def test_a_refund_that_loses_its_answer_is_paid_once(shop):
    shop.payments.faults = ["loses its answer", "loses its answer"]
    assert make_calls("charge_card", (7, 500)) == ([NotDone], [])
    assert list(shop.payments.refunds.values()) == [500]


def test_a_declined_card_reaches_the_caller_as_it_is(shop):
    assert make_calls("charge_card", (7, 200_000)) == ([CardDeclinedError], [])


@pytest.mark.parametrize("fault", FAULTS)
def test_an_address_in_doubt_is_put_back(shop, fault):
    shop.database.faults = [fault]
    assert make_calls("change_address", (7, "new street")) == ([NotDone], [])
    assert shop.database.address() == "old street"


@pytest.mark.parametrize("fault", ["loses its answer", "lands after the error"])
def test_the_undo_of_an_address_leaves_the_next_address(shop, fault):
    shop.database.faults = [fault]
    answers, told = make_calls("change_address", (7, "new street"), (7, "newest street"))
    assert (answers, told) == ([NotDone, "the address is changed"], [])
    assert shop.database.address() == "newest street"


def test_a_ticket_whose_answer_was_lost_is_found_and_not_sent_again(shop):
    shop.mail.faults = ["loses its answer"]
    assert make_calls("send_ticket", (7, "a@example.org"), (7, "a@example.org")) == (["mail 1", "mail 1"], [])
    assert len(shop.mail.sent) == 1


def test_a_ticket_that_never_arrived_needs_no_person_and_can_be_sent_again(shop):
    shop.mail.faults = ["never gets the request"]
    assert make_calls("send_ticket", (7, "a@example.org"), (7, "a@example.org")) == ([NotDone, "mail 1"], [])


def test_a_ticket_that_was_sent_late_needs_a_person(shop):
    shop.mail.faults = ["answers late"]
    answers, told = make_calls("send_ticket", (7, "a@example.org"))
    assert (answers, len(set(told)), len(shop.mail.sent)) == ([NotDone], 1, 1)
