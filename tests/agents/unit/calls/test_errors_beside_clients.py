"""An unlogged client leaves a declared error its fields. An unlogged value does not."""

from dataclasses import dataclass

import httpx
import pytest
from pydantic import SecretStr

from epochfence.agents import fenced, is_refusal
from epochfence.audit.search import find_calls
from tests.support.logs.shop import scene

SECRET = "zq81-made-up-7731"


class DeclinedError(Exception):
    def __init__(self, code, detail):
        super().__init__(code, detail)
        self.code, self.detail = code, detail


class Client:
    def __init__(self):
        self.login = SECRET


@dataclass
class Card:
    number: str


async def replayed_by(shop, tools, *args):
    """The error that a redelivered step gets from the first tool."""

    @fenced(undo=None, key=None)
    async def invoice() -> None:
        pass

    fence = await shop.open(*tools, invoice)
    for _ in range(2):
        with fence.step("order", step=1, tool_call_id="a"):
            with pytest.raises(DeclinedError) as raised:
                await tools[0](*args)
            await invoice()
    assert find_calls(shop.cluster, "DeclinedError").summaries
    assert not find_calls(shop.cluster, SECRET[:9]).summaries
    return raised.value


@pytest.mark.parametrize(
    ("make", "keeps_fields"),
    [
        (Client, True),
        (lambda: httpx.Client(headers={"Authorization": f"Key {SECRET}"}), True),
        (lambda: SECRET, False),
        (lambda: SecretStr(SECRET), False),
        (lambda: Card(SECRET), False),
        (lambda: {"number": SECRET, "client": Client()}, False),
        (lambda: b"\xff" + SECRET.encode(), False),
    ],
)
@pytest.mark.parametrize("passed", ["as an argument", "as a default", "to an inner call"])
@scene
async def test_only_a_client_leaves_the_fields(shop, make, keeps_fields, passed):
    given = make()

    @fenced(undo=None, key=None, no_effect=DeclinedError, unlogged="held")
    async def charge(held=given) -> None:
        raise DeclinedError("insufficient_funds", f"({SECRET[:9]})")

    @fenced(undo=None, key=None, no_effect=DeclinedError, unlogged="client")
    async def pay(client) -> None:
        try:
            await charge(given)
        except DeclinedError as error:
            args = error.args
        raise DeclinedError(*args)

    if passed == "to an inner call":
        error = await replayed_by(shop, [pay, charge], object())
    else:
        error = await replayed_by(shop, [charge], *([given] if passed == "as an argument" else []))
    fields = {name: value for name, value in vars(error).items() if not name.startswith("__")}
    assert fields == ({"code": "insufficient_funds", "detail": "(***)"} if keeps_fields else {})


@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
@scene
async def test_the_model_reads_why_an_unknown_sdk_was_refused_although_the_doubt_stays(shop, in_doubt):
    from twilio.base.exceptions import TwilioRestException

    @fenced(undo=None, key=None, in_doubt=in_doubt, no_effect=is_refusal)
    async def text() -> None:
        raise TwilioRestException(404, "/Messages", "no such sender", method="POST")

    heard = await shop.ask(await shop.open(text), text)
    assert not heard.is_without_effect
    assert "no such sender" in str(heard)


@scene
async def test_a_reason_is_masked_beside_an_argument_that_contains_itself(shop):
    from pydantic_ai import RunContext
    from pydantic_ai.usage import RunUsage

    deps = {"token": SecretStr("hunter22")}
    deps["self"] = deps

    @fenced(undo=None, key=None)
    async def text(context: RunContext) -> None:
        raise ConnectionRefusedError("no way for hunter22")

    heard = await shop.ask(await shop.open(text), text, RunContext(deps=deps, model=None, usage=RunUsage()))
    assert "no way for ***" in str(heard)
