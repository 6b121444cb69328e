"""Answers that are hard to store, lookups that say nothing, and errors that repeat an unlogged value."""

import asyncio
import base64
import dataclasses
from contextlib import suppress

import httpx
import pytest
from pydantic import SecretStr

from epochfence.agents import AnswerNotStoredError, NotDone, fenced, is_refusal
from epochfence.agents.loop import ToolLoop
from epochfence.audit.search import find_calls
from tests.support.logs.http_errors import raise_status
from tests.support.logs.shop import scene

both_modes = pytest.mark.parametrize("in_doubt", ["undo", "finish"])


class Intent:
    def to_dict(self):
        return {"id": "pi_1"}


class Broken:
    def to_dict(self):
        raise RuntimeError


CIRCLE = []
CIRCLE.append(CIRCLE)
ANSWERS = {
    "to_dict": (Intent(), {"id": "pi_1"}),
    "nested": ({"all": [Intent()]}, {"all": [{"id": "pi_1"}]}),
    "response": (httpx.Response(200, json={"id": 7}), {"id": 7}),
    "object": (object(), None),
    "broken": (Broken(), None),
    "circle": (CIRCLE, None),
    "nan": ({"rate": float("nan")}, None),
    "surrogate": ("\ud83d", None),
    "large": ("x" * 300_000, None),
}


@both_modes
@pytest.mark.parametrize("is_annotated", [False, True])
@pytest.mark.parametrize("name", ANSWERS)
@scene
async def test_a_success_stands_whatever_its_answer(shop, in_doubt, is_annotated, name):
    answer, stored = ANSWERS[name]
    made, undone = [], []

    async def charge():
        made.append(1)
        return answer

    async def refund(undo):
        undone.append(undo.result)

    if is_annotated:
        charge.__annotations__["return"] = type(answer)
    charge = fenced(undo=refund, in_doubt=in_doubt)(charge)
    fence = await shop.open(charge)
    assert await shop.ask(fence, charge, step=1) is answer
    with pytest.raises(AnswerNotStoredError, match="has succeeded"):  # never a dict in place of the object
        await shop.ask(fence, charge, step=1)
    await asyncio.sleep(200)
    assert (made, undone) == ([1], [])
    await fence.rollback("trip")
    assert undone == [stored]


@both_modes
@pytest.mark.parametrize("nothing", [[], (), {}, "", 0, False, iter([]), httpx.Response(404, json={"error": 1})])
@scene
async def test_a_lookup_that_may_mean_absent_proves_nothing(shop, in_doubt, nothing, caplog):
    tries = []

    async def search(call):
        return nothing

    @fenced(undo=None, key=None, in_doubt=in_doubt, lookup=search, timeout=1, settle=1)
    async def send():
        tries.append(1)
        raise ConnectionResetError

    assert isinstance(await shop.ask(await shop.open(send), send), NotDone)
    await asyncio.sleep(600)
    assert (tries, len(shop.for_a_person())) == ([1], 1)
    assert caplog.text.count("a lookup has returned") == 1


CARD = "4000111122223333"
ECHO = f"{CARD} {CARD[:12]}… {base64.b64encode(CARD.encode()).decode()}"


def assert_no_card_in(shop):
    assert not [text for text in (CARD[:12], ECHO[-12:]) if find_calls(shop.cluster, text).summaries]


@both_modes
@pytest.mark.parametrize("no_effect", [(), ValueError])
@pytest.mark.parametrize("given", [{"card": {"number": CARD}}, {"card": object()}, {}, {"token": SecretStr(CARD)}])
@scene
async def test_no_error_carries_an_unlogged_value_into_the_log(shop, in_doubt, no_effect, given):
    async def refund(undo):
        raise ValueError(ECHO)

    async def pay(card=None if given else CARD, token: SecretStr | None = None):
        raise ValueError(ECHO)

    pay = fenced(undo=refund, in_doubt=in_doubt, no_effect=no_effect, unlogged=() if "token" in given else "card")(pay)
    with suppress(ValueError):
        await shop.ask(await shop.open(pay), pay, **given)
    await asyncio.sleep(100)
    assert find_calls(shop.cluster, "ValueError").summaries
    assert_no_card_in(shop)


@scene
async def test_the_calls_around_an_unlogged_value_store_no_message_either(shop):
    heard = []

    @fenced(undo=None, key=None, unlogged="card", no_effect=is_refusal)
    async def pay(card: dict):
        raise_status(402, ECHO)

    @fenced(undo=None, key=None)
    async def checkout():
        try:
            await pay({"number": CARD})
        except httpx.HTTPStatusError as error:
            heard.append(error.response.text)
        raise RuntimeError(heard)

    fence = await shop.open(pay, checkout)
    await shop.ask(fence, checkout)
    with suppress(RuntimeError):
        async with fence.transaction("order"):
            with suppress(httpx.HTTPStatusError):
                await shop.ask(fence, pay, {"number": CARD})
            raise RuntimeError(heard)
    assert heard == [ECHO]
    assert_no_card_in(shop)


@scene
async def test_the_model_reads_the_reason_without_the_value(shop):
    @fenced(undo=None, key=None, unlogged="card")
    async def pay(card: dict):
        raise_status(402, f"{CARD} has expired")

    assert "HTTP 402: *** has expired" in str(await shop.ask(await shop.open(pay), pay, {"number": CARD}))


@scene
async def test_an_unfenced_tool_gets_no_dict_where_it_first_got_a_dataclass(shop):
    receipt = dataclasses.make_dataclass("Receipt", ["paid"])(paid=True)

    @fenced(undo=None, key="invoice")
    async def pay(invoice: int):
        return receipt

    async def check_out() -> str:
        assert await pay(7) is receipt
        with pytest.raises(AnswerNotStoredError, match="Annotate the tool"):
            await pay(7)
        return "checked"

    loop = ToolLoop(
        await shop.open(pay), "chat", [{"role": "user", "content": "Pay"}], [check_out], turn="m", after=None
    )
    await loop.restore()
    assert await loop.call("check_out", {}, response_id="r", tool_call_id="a") == "checked"
