"""Which calls are one call, and the values that a caller, an undo and the log get."""

import asyncio
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from typing import Any

import pytest
from pydantic import BaseModel, ConfigDict, Field, SecretStr, field_validator

from epochfence.agents import KeyConflictError, NotDone, fenced, this_call
from epochfence.agents.identity.key_text import format_key
from epochfence.clients import Planner
from epochfence.clients.operator import Operator
from epochfence.errors import UsageError
from epochfence.wire.codec import encode_event
from tests.support.logs.shop import scene
from tests.support.logs.steps import nothing, step

# ---- steps -----------------------------------------------------------------------------------------------------------


@scene
async def test_two_tries_of_a_step_at_once_pay_each_person_once(shop):
    replicas = [await shop.replica(resource=None, before=None) for _ in range(2)]

    async def one_try(fence, add, rows):
        with step(fence):
            return await asyncio.gather(*map(add, rows))

    assert await asyncio.gather(one_try(*replicas[0], "abcd"), one_try(*replicas[1], "dcab")) == [[1] * 4] * 2


@scene
async def test_an_equal_call_in_a_step_is_a_repetition_or_a_new_call_as_declared(shop):
    fence, add = await shop.replica()
    with step(fence, repeats="same"):
        assert [await add("a"), await add("b"), await add("a")] == [1, 1, 1]
    for _ in range(2):
        with step(fence, 2, repeats="new"):
            assert [await add("a"), await add("b"), await add("a")] == [2, 2, 3]
    assert shop.ids[:2] == ["step/trip/1/a/0", "step/trip/1/a/1"]


@scene
async def test_a_step_of_version_0_2_0_goes_on_although_its_keyed_call_left_a_slot_free(shop):
    add, keyed = shop.tool(resource=None, before=None), shop.tool(name="keyed", key=lambda args: args["row"])
    fence = await shop.open(add, keyed)
    async with shop.cluster.connect() as connection:
        for call_id, tool, row in [("key/keyed/k", "keyed", "k"), *((f"step/trip/1/a/{n}", "add", n) for n in "12")]:
            await Planner(connection, "agent").run(
                lambda run: {"returned": 9}, {"row": row}, tool=tool, call_id=call_id
            )
    with step(fence):
        assert [await keyed("k"), await add("1"), await add("2"), await add("3")] == [9, 9, 9, 1]
    assert shop.started == ["3"]


@scene
async def test_agents_with_other_names_and_equal_step_ids_do_not_share_answers(shop):
    for number, name in enumerate(["north", "south", "north"]):
        fence = await shop.open(add := shop.tool(), name=name)
        assert await shop.ask(fence, add, "a", step=1) == [1, 2, 1][number]
    await fence.rollback("trip", after="step/trip/1/a/0")
    assert shop.changed == {"a": 2}


class Account:
    def __init__(self, **attributes):
        self.balance = 0
        vars(self).update(attributes)

    @fenced(undo=nothing, labels=lambda args: {"owner": getattr(args["self"], "owner", "")})
    async def credit(self, amount: int) -> int:
        self.balance += amount
        return self.balance


@pytest.mark.parametrize("marks", [{"owner": ("ada", "bob")}, {"id": (1, 2)}, {"user_id": (1, 2)}, {"number": (1, 2)}])
@scene
async def test_calls_on_other_objects_are_other_calls_in_any_order(shop, marks):
    ((name, values),) = marks.items()
    ada, bob = (Account(**{name: value}, balance=10 * at) for at, value in enumerate(values))
    fence = await shop.open(Account.credit)
    for accounts, answers in (((ada, bob), [5, 15]), ((bob, ada), [15, 5]), ((bob,), [15])):
        with step(fence):
            assert [await account.credit(5) for account in accounts] == answers


@scene
async def test_objects_that_cannot_be_told_apart_are_refused(shop):
    fence, ada = await shop.open(Account.credit), Account(owner="ada")
    with step(fence):
        await Account().credit(5)
        with pytest.raises(UsageError, match="attribute `id`"):
            await Account().credit(5)
    with step(fence, 2):
        await ada.credit(5)
    ada.owner = "Ada"
    with step(fence, 2), pytest.raises(UsageError, match="attribute `id`"):
        await ada.credit(5)
    assert ada.balance == 5


class Card(BaseModel):
    number: SecretStr


@pytest.mark.parametrize("is_key", [False, True])
@pytest.mark.parametrize("kind", [SecretStr, str, lambda text: Card(number=text)])
@scene
async def test_other_secrets_are_other_calls_and_never_reach_the_log(shop, kind, is_key, monkeypatch):
    saved, written, append = [], [], shop.cluster.append
    monkeypatch.setattr(shop.cluster, "append", lambda event: written.append(encode_event(event)) or append(event))
    key = (lambda args: args["card"]) if is_key else None

    @fenced(undo=nothing, key=key, unlogged=["card", "database"] if kind is str else "database")
    async def save(card, database) -> int:
        saved.append(card)
        return len(saved)

    fence = await shop.open(save)
    for cards, answers in ((["4242", "5555"], [1, 2]), (["5555"], [2])):
        with step(fence):
            assert [await save(kind(card * 4), object()) for card in cards] == answers
    assert not [event for event in written if b"42424242" in event or b"55555555" in event]


# ---- failures without an effect --------------------------------------------------------------------------------------


class ShopError(Exception):
    def __init__(self, status):
        super().__init__(f"the shop answered {status}")
        self.status, self.price = status, Decimal("1.5")


class SoldOutError(ShopError): ...


@pytest.mark.parametrize("key", [None, lambda args: args["item"]])
@pytest.mark.parametrize("has_fallback", [False, True])
@scene
async def test_a_failure_is_tried_again_unless_a_later_call_of_its_step_had_an_effect(shop, has_fallback, key):
    stock, seen = {"cup", "coffee"}, []

    @fenced(undo=nothing, no_effect=ShopError, key=key)
    async def buy(item: str) -> str:
        if item not in stock:
            raise SoldOutError(409)
        return item

    fence = await shop.open(buy)
    for _ in range(3):
        with step(fence):
            await buy("cup")
            try:
                seen.append(await buy("tea"))
            except SoldOutError as error:
                seen.append((error.status, error.price, str(error)))
                if has_fallback:
                    await buy("coffee")
        stock.add("tea")
    failure = (409, Decimal("1.5"), "the shop answered 409")
    assert seen == ([failure] * 3 if has_fallback else [failure, "tea", "tea"])


@scene
async def test_a_refused_answer_reaches_the_caller_is_not_undone_and_is_tried_again(shop):
    answers = ["Error: taken", "yours"]

    @fenced(undo=shop.undone.append, refused=lambda answer: answer.startswith("Error"))
    async def book() -> str:
        return answers.pop(0)

    fence = await shop.open(book)
    assert await shop.ask(fence, book, step=1) == "Error: taken"
    assert (await fence.rollback("trip")).undone == shop.undone == []
    assert [await shop.ask(fence, book, step=1) for _ in range(2)] == ["yours"] * 2


# ---- keys ------------------------------------------------------------------------------------------------------------


class Size(int, Enum):
    SMALL = 20


NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    "keys",
    [
        [20, 20.0, Decimal("20.00"), Size.SMALL],
        [0.5, Decimal("0.50")],
        [{"a": 1, "b": (2, "x")}, {"b": (2.0, "x"), "a": True}],
        [{1, 9}, frozenset({9.0, 1})],
        [NOON, NOON.astimezone(timezone(timedelta(hours=2)))],
    ],
)
def test_keys_that_are_equal_in_python_are_one_key(keys):
    assert len({format_key(key, "pay") for key in keys}) == 1


def test_the_usual_keys_keep_their_texts_and_an_address_is_refused():
    for key in ("A1", 20, ("A1", 2), ("A1",), 0.1, date(2026, 1, 1), ["a"]):
        assert format_key(key, "pay") == str(key)
    with pytest.raises(UsageError, match="different in each process"):
        format_key(("a", object()), "pay")


def paying(keys, **options):
    @fenced(**{"undo": nothing, "key": lambda args: args["order"], "no_effect": ValueError, "timeout": 1} | options)
    async def pay(order, card: str = "good") -> int:
        if card == "declined":
            raise ValueError
        keys.append(this_call().idempotency_key)
        await asyncio.sleep(2 if card == "slow" else 0)
        return len(keys)

    return pay


@scene
async def test_a_key_of_version_0_2_0_with_another_text_is_found(shop):
    fence = await shop.open(pay := paying([]))
    async with shop.cluster.connect() as connection:
        await Planner(connection, "agent").run(lambda run: {"returned": 9}, {}, tool="pay", call_id="key/pay/20.0")
    assert await shop.ask(fence, pay, 20.0) == 9


@scene
async def test_a_key_whose_declined_first_try_is_forgotten_still_stands(shop):
    fence = await shop.open(pay := paying(keys := []))
    with pytest.raises(ValueError):  # noqa: PT011
        await shop.ask(fence, pay, "A1", "declined")
    await shop.pass_hours(20)
    assert await shop.ask(fence, pay, "A1") == 1
    await shop.pass_hours(5)
    assert await shop.ask(fence, pay, "A1") == 1
    await shop.pass_hours(100)
    with pytest.raises(KeyConflictError):
        await shop.ask(fence, pay, "A1")
    assert len(keys) == 1


@pytest.mark.parametrize("hours", [0, 100])
@scene
async def test_after_an_undo_a_key_is_free_under_another_idempotency_key(shop, hours):
    fence = await shop.open(pay := paying(keys := []))
    assert isinstance(await shop.ask(fence, pay, "A1", "slow"), NotDone)
    await asyncio.sleep(5 if hours else 0)
    await shop.pass_hours(hours)
    assert [await shop.ask(fence, pay, "A1") for _ in range(2)] == [2, 2]
    await fence.rollback("trip")
    await shop.pass_hours(hours)
    assert await shop.ask(fence, pay, "A1") == 3
    assert len(set(keys)) == 3


@scene
async def test_a_key_whose_effect_a_person_keeps_is_not_free(shop):
    fence = await shop.open(pay := paying(keys := [], undo=None))
    await shop.ask(fence, pay, "A1", "slow")
    await asyncio.sleep(60)
    async with shop.cluster.connect() as connection:
        _ = [found async for found in Operator(connection, "on call").keep("key/pay/A1", "it was delivered")]
    assert "its effect stays" in str(await shop.ask(fence, pay, "A1", "slow"))
    assert len(keys) == 1


# ---- values ----------------------------------------------------------------------------------------------------------


class Ticket(BaseModel):
    model_config = ConfigDict(strict=True)
    day: date = Field(alias="Day")
    picture: bytes = b""


@dataclass
class Stay:
    price: Decimal
    nights: tuple[date, ...]


class Price(BaseModel):
    cents: int

    @field_validator("cents")
    @classmethod
    def of_euros(cls, euros):
        return euros * 100


class Buy(BaseModel):
    count: int


class Sell(BaseModel):
    count: int


class BuyAt(Buy):
    price: Price


DAY = date(2026, 12, 24)
VALUES = [
    (Decimal, Decimal("10.50")),
    (bytes, b"\x89PNG\xff"),
    (dict, {"at": [NOON.replace(tzinfo=None), (1, 2)], "raw": b"\xff", "rows": {1: {DAY}}, "total": Decimal(1)}),
    (dict[str, Any], {"total": Decimal(1)}),
    (Ticket, Ticket(Day=DAY)),
    (list[Stay] | None, [Stay(Decimal(3), (DAY,))]),
    (Size, Size.SMALL),
    (Price, Price(cents=5)),
    (Buy | Sell, Sell(count=1)),
    (Buy, BuyAt(count=1, price=Price(cents=5))),
    (dict, {"stay": Stay(Decimal(3), (DAY,))}),
    ("NotImported", Sell(count=1)),
    (Ticket, Ticket(Day=DAY, picture=b"\xff")),
    (int, "12"),
    (float, 1),
]


@pytest.mark.parametrize(("annotation", "value"), VALUES)
@scene
async def test_the_caller_and_the_undo_get_the_values_of_the_tool_also_in_another_process(shop, annotation, value):
    undos = []

    def echoing():
        async def echo(given, other=DAY):
            return given

        def read(args):
            return args["given"]

        echo.__annotations__ = read.__annotations__ = {"given": annotation, "return": annotation}
        return fenced(undo=undos.append, resource=lambda args: "r", before=read, labels=lambda args: {"n": 7})(echo)

    for _ in range(2):
        await shop.stack.aclose()
        fence = await shop.open(echo := echoing())
        assert repr(await shop.ask(fence, echo, value, step=1)) == repr(value)
    await fence.rollback("trip")
    assert repr([undos[0].args, undos[0].before, undos[0].labels]) == repr(
        [{"other": DAY, "given": value}, value, {"n": "7"}]
    )


@scene
async def test_without_an_annotation_the_caller_gets_json_and_bytes_both_times(shop):
    @fenced(undo=nothing)
    async def issue():
        return (Decimal(1), b"\xff")

    fence = await shop.open(issue)
    assert [await shop.ask(fence, issue, step=1) for _ in range(2)] == [["1", b"\xff"]] * 2


@scene
async def test_an_argument_without_json_is_refused_before_the_tool_and_the_error_names_the_remedy(shop):
    fence, add = await shop.replica()
    with pytest.raises(UsageError, match="unlogged='amount'"):
        await shop.ask(fence, add, "a", object())
    assert shop.started == []


@scene
async def test_arguments_are_equal_by_their_values_and_classes(shop):
    @fenced(undo=nothing)
    async def trade(order: Buy | Sell, limit: float) -> int:
        shop.started.append(order)
        return len(shop.started)

    fence = await shop.open(trade)
    for limit, orders, results in ((20, [Sell, Buy], [1, 2]), (20.0, [Buy, Sell], [2, 1])):
        with fence.step("trip", step=1, tool_call_id="a"):
            assert [await trade(order(count=1), limit) for order in orders] == results


class User(BaseModel):
    role: str = Field("guest", exclude=True)


@pytest.mark.parametrize("old", [SecretStr("old"), {"card": Card(number="4242")}, User(role="admin")])
@scene
async def test_an_old_state_that_the_log_would_not_hold_whole_is_refused_before_the_tool(shop, old, caplog):
    fence, add = await shop.replica(before=lambda args: old)
    assert ((await shop.ask(fence, add, "a")).is_without_effect, shop.started) == (True, [])
    assert "no undo could restore it" in caplog.text


@scene
async def test_an_undo_that_uses_a_secret_within_its_arguments_fails_and_gets_no_mask(shop):
    @fenced(undo=lambda undo: shop.undone.append(undo.args["card"].number.get_secret_value()))
    async def save(card: Card) -> None:
        raise OSError

    await shop.ask(await shop.open(save), save, Card(number="4242"))
    await asyncio.sleep(600)
    assert (shop.undone, len(shop.for_a_person())) == ([], 1)


@scene
async def test_an_unlogged_value_in_a_declared_error_does_not_reach_the_log(shop):
    @fenced(undo=nothing, no_effect=ShopError, unlogged="card")
    async def pay(card: str) -> None:
        raise ShopError(card)

    with pytest.raises(ShopError, match="4242"):
        await shop.ask(await shop.open(pay), pay, "4242 4242")
    assert [found.decision.payload.count(b"4242") for found in shop.cluster.decisions() if found.decision.payload] == [
        0
    ]
