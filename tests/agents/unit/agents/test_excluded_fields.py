"""What Pydantic excludes stays out of the log. `tests/agents/system/test_drawn_values.py` draws the types at random."""

import dataclasses
import hashlib
from contextlib import nullcontext
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar

import pydantic
import pytest
from pydantic import BaseModel, ConfigDict, Field
from structlog.testing import capture_logs
from typing_extensions import TypeAliasType, TypedDict

from epochfence.agents import fenced
from epochfence.clients.bodies import as_bytes
from epochfence.errors import UsageError
from tests.support.logs.shop import scene
from tests.support.requests.adapters import on_loop, on_pydantic_ai

PIN = "7391x"
Pin = Annotated[str, Field(exclude=True)]
Item = TypeVar("Item")


@dataclasses.dataclass
class Card:
    pin: Pin
    uses: int = 0


@pydantic.dataclasses.dataclass
class CheckedCard:
    pin: str = Field(exclude=True)


class ConditionalCard(BaseModel):
    pin: str = Field(exclude_if=bool)


class CardKeys(TypedDict):
    pin: Pin


@dataclasses.dataclass
class PostponedCard:
    pin: "Annotated[OnlyForTypeCheckers, Field(exclude=True)]"  # noqa: F821


@dataclasses.dataclass
class Box(Generic[Item]):
    item: Item


class Pair(NamedTuple):
    card: CardKeys


class Wallet(BaseModel):
    anything: Any


class Photo(BaseModel):
    pin: Pin
    content: bytes


def read_log(shop):
    return repr(shop.cluster.decisions(ledgers=True))


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Any, Card(PIN)),
        (Card, dataclasses.make_dataclass("GoldCard", [], bases=(Card,))(PIN)),
        (Any, PostponedCard(PIN)),
        (Box[CardKeys], Box({"pin": PIN})),
        (TypeAliasType("Cards", list[Item], type_params=(Item,))[CardKeys], [{"pin": PIN}]),
        (Pair, Pair({"pin": PIN})),
        (Wallet, Wallet(anything=[Card(PIN)])),
        (Photo, Photo(pin=PIN, content=b"\xff")),
    ],
)
@scene
async def test_it_is_in_neither_the_arguments_nor_the_result(shop, annotation, value):
    @fenced(undo=None, key=None)
    async def save(label: str, one: annotation, *more: annotation, **named: annotation) -> annotation:
        return one

    await shop.ask(await shop.open(save), save, "visible", value, value, other=value)
    assert ("visible" in read_log(shop), PIN in read_log(shop)) == (True, False)


@scene
async def test_it_is_in_neither_a_default_nor_an_error(shop):
    class DeclinedError(Exception):
        pass

    @fenced(undo=None, key=None, no_effect=DeclinedError)
    async def save(card: Card = Card(PIN, uses=4711)) -> None:  # noqa: B008
        error = DeclinedError()
        error.card = card
        raise error

    with pytest.raises(DeclinedError):
        await shop.ask(await shop.open(save), save)
    assert ("4711" in read_log(shop), PIN in read_log(shop)) == (True, False)


@dataclasses.dataclass
class Rejection:
    pin: Pin
    error: str = "visible: HTTP 503"


@pytest.mark.parametrize("returned_by", ["tool", "undo"])
@scene
async def test_it_is_not_in_the_text_of_a_returned_error(shop, returned_by):
    errors = {"tool": [], "undo": []} | {returned_by: [Rejection(PIN)]}

    @fenced(undo=lambda undo: errors["undo"] and errors["undo"].pop(), failed=bool)
    async def save():
        return errors["tool"] and errors["tool"].pop()

    texts = []
    append = shop.cluster.append
    shop.cluster.append = lambda event: texts.append(repr(event)) or append(event)
    fence = await shop.open(save)
    texts.append(str(await shop.ask(fence, save)))
    await fence.rollback("trip")
    assert ("visible" in str(texts), PIN in str(texts)) == (True, False)


class SecretSetting(TypedDict):
    kind: Literal["secret"]
    value: Pin


class PlainSetting(TypedDict):
    kind: Literal["plain"]
    value: str


@pytest.mark.parametrize("kind", ["secret", "plain"])
@scene
async def test_a_tag_chooses_the_member_of_a_union(shop, kind):
    @fenced(undo=None, key=None)
    async def save(setting: SecretSetting | PlainSetting) -> None:
        pass

    await shop.ask(await shop.open(save), save, {"kind": kind, "value": PIN})
    assert (PIN in read_log(shop)) == (kind == "plain")


@pytest.mark.parametrize("ask", [on_loop, on_pydantic_ai])
@pytest.mark.parametrize("annotation", [Card, CheckedCard, ConditionalCard, CardKeys])
@scene
async def test_no_digest_of_a_models_call_is_a_fast_hash_of_it(shop, monkeypatch, ask, annotation):
    monkeypatch.setattr("epochfence.calls.keys.equality.DigestKey.digest", lambda *_, **__: "0" * 32)
    monkeypatch.setattr(hashlib, "scrypt", lambda *_, **__: bytes(16))

    @fenced(undo=None, key=None)
    async def pay(table: int, card: annotation) -> str:
        return "paid"

    fence = await shop.open(pay)
    for pin in (PIN, "2468x"):
        assert await ask(fence, pay, {"table": 7, "card": {"pin": pin}}, pin[:1], "1") == "paid"

    first, second = [found.decision.dispatch.arguments for found in shop.cluster.decisions() if found.decision.dispatch]
    assert first == second


@pytest.mark.parametrize("fields", [{"note": None, "count": 0}, {"note": "a", "count": 2, "plan": "basic"}])
@scene
async def test_exclude_if_withholds_no_empty_value_and_no_default(shop, fields):
    class Record(BaseModel):
        note: str | None = Field(exclude_if=lambda note: note is None)
        count: int = Field(exclude_if=lambda count: count == 0)
        plan: str = Field("basic", exclude_if=lambda plan: plan == "basic")

    record, restored = Record(**fields), []

    @fenced(undo=lambda undo: restored.extend([undo.before, undo.args["new"]]), before=lambda _: record, resource=str)
    async def save(new) -> None:
        pass

    fence = await shop.open(save)
    await shop.ask(fence, save, record)
    await fence.rollback("trip")
    assert restored == [record, record]


@scene
async def test_a_second_attempt_gets_the_field_although_the_first_has_changed_it(shop):
    seen = []

    @fenced(undo=None, key=None, in_doubt="finish", idempotent=True)
    async def pay(card: Card) -> None:
        seen.append(dataclasses.replace(card))
        card.pin, card.uses = "", 1
        if len(seen) == 1:
            raise ConnectionError

    await shop.ask(await shop.open(pay), pay, Card(PIN))
    assert seen == [Card(PIN)] * 2


@pytest.mark.parametrize(
    ("key", "table", "is_refused"), [("card", "7", True), ("table", "7", False), ("table", PIN, False)]
)
@scene
async def test_a_key_that_shows_it_is_refused(shop, key, table, is_refused):
    paid = []

    @fenced(undo=None, key=key)
    async def pay(table: str, card: Card) -> None:
        paid.append(table)

    fence = await shop.open(pay)
    with capture_logs() as lines, pytest.raises(UsageError, match="SecretStr") if is_refused else nullcontext():
        await shop.ask(fence, pay, table, Card(PIN))
    assert (bool(paid), bool(shop.states())) == (not is_refused, not is_refused)
    assert PIN not in repr(lines)


def test_a_body_sorts_an_aliased_set_unless_its_order_was_always_fixed():
    class Mail(BaseModel):
        model_config = ConfigDict(serialize_by_alias=True)
        names: set[str] = Field(alias="Names")
        numbers: set[int] = Field(alias="Numbers")

    body = as_bytes(Mail(Names=set("gfedcba"), Numbers={1, 2, 11}))
    assert body == b'{"Names":["a","b","c","d","e","f","g"],"Numbers":[1,2,11]}'
