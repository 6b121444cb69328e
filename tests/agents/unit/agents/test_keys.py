"""One id, one effect: equal keys with other arguments, keys by name, and the UUIDs of different calls."""

import asyncio
import pickle
from contextlib import AsyncExitStack, nullcontext
from decimal import Decimal

import pytest
from pydantic import BaseModel, SecretStr

from epochfence.agents import Fence, KeyConflictError, NotDone, ToolChangedError, fenced, this_call
from epochfence.agents.loop import ToolLoop
from epochfence.calls.tools import PersonNeeded
from epochfence.cli._resolve_many import build_resolver
from epochfence.errors import UsageError
from epochfence.operations.resolving import ResolveAction
from epochfence.testing import MemoryCluster
from tests.support.logs.shop import scene

both_modes = pytest.mark.parametrize("in_doubt", ["undo", "finish"])
DAY_MS = 86_400_000


class Mail:
    """A backend that deduplicates by UUID. Each request takes a second, and raises the next of `errors`."""

    def __init__(self, *errors):
        self.sent, self.errors, self.uuids = {}, list(errors), []

    def tool(self, **options):
        async def recall(undo):
            self.sent.pop(undo.uuid, None)

        @fenced(**{"undo": recall, "key": "order", "no_effect": PermissionError, "timeout": 5} | options)
        async def send(order: int, to: str, copies: int = 1) -> str:
            self.uuids.append(this_call().uuid)
            await asyncio.sleep(1)
            if self.errors:
                raise self.errors.pop(0)
            return f"sent to {self.sent.setdefault(this_call().uuid, to)}"

        return send

    @property
    def addresses(self):
        return list(self.sent.values())


async def model_calls(fence, send, conversation, **arguments):
    loop = ToolLoop(fence, conversation, [{"role": "user", "content": "Send it"}], [send], turn="m1")
    return await loop.call("send", arguments, response_id="r", tool_call_id="a")


@both_modes
@pytest.mark.parametrize("place", ["bare", "step", "transaction"])
@scene
async def test_a_program_with_other_arguments_is_refused(shop, in_doubt, place, caplog):
    mail = Mail()
    fence = await shop.open(send := mail.tool(in_doubt=in_doubt))
    await send(7, "ada@")
    with pytest.raises(KeyConflictError, match="copies, to") as raised:  # noqa: PT012 - the block must see the error
        async with AsyncExitStack() as stack:
            if place == "step":
                stack.enter_context(fence.step("job", step=1, tool_call_id="a"))
            if place == "transaction":
                await stack.enter_async_context(fence.transaction("job"))
            await send(7, "bob@", 2)
    await asyncio.sleep(600)
    error = pickle.loads(pickle.dumps(raised.value))
    assert (isinstance(error, NotDone), error.call_id, error.parameters) == (False, "key/send/7", ["copies", "to"])
    assert (mail.addresses, shop.for_a_person()) == (["ada@"], [])
    assert "key=(" in caplog.text
    assert "@" not in caplog.text + str(error)


@pytest.mark.parametrize("is_fenced", [False, True])
@scene
async def test_code_within_a_models_tool_gets_the_error_and_the_model_a_refusal(shop, is_fenced):
    mail, caught = Mail(), []
    inner = mail.tool()

    async def send(order: int, to: str) -> str:
        try:
            return await inner(order, to)
        except Exception as error:
            caught.append(type(error))
            raise

    async def undo(_): ...

    if is_fenced:
        send = fenced(undo=undo, name="outer")(send)
    fence = await shop.open(inner, *([send] if is_fenced else []))
    await inner(7, "ada@")
    told = await model_calls(fence, send, "chat", order=7, to="bob@")
    await asyncio.sleep(600)
    assert (caught, "differ: to." in told) == ([KeyConflictError], True)
    assert (mail.addresses, shop.for_a_person()) == (["ada@"], [])


@both_modes
@pytest.mark.parametrize("after_s", [0.5, 5])
@scene
async def test_a_model_reads_that_its_call_did_not_run_and_nothing_of_the_other(shop, in_doubt, after_s):
    mail = Mail()
    fence = await shop.open(send := mail.tool(in_doubt=in_doubt))
    first = asyncio.create_task(model_calls(fence, send, "of ada", order=7, to="ada@"))
    await asyncio.sleep(after_s)
    told = await model_calls(fence, send, "of bob", order=7, to="bob@")
    assert ("did not run" in told, "differ: to." in told, "ada@" in told) == (True, True, False)
    assert (await first, mail.addresses) == ("sent to ada@", ["ada@"])

    await fence.rollback("of ada")
    assert (mail.addresses, (await fence.missed("of bob")).text) == ([], "")


@pytest.mark.parametrize("error", [PermissionError(), ConnectionResetError(), None])
@pytest.mark.parametrize("is_model", [False, True])
@scene
async def test_a_corrected_call_runs_if_the_first_leaves_no_effect(shop, error, is_model):
    mail = Mail(*filter(None, [error]))
    fence = await shop.open(send := mail.tool())
    first = asyncio.create_task(model_calls(fence, send, "first", order=7, to="aad@"))
    await asyncio.sleep(0.5)
    if error is None:
        await first
        await fence.rollback("first")
    second = model_calls(fence, send, "second", order=7, to="ada@") if is_model else send(7, "ada@")
    assert (await second, mail.addresses) == ("sent to ada@", ["ada@"])
    await first


@scene
async def test_equal_calls_in_other_forms_are_no_conflict(shop):
    fence = await shop.open(send := Mail().tool(share_result=True))
    answers = [await send(7, "ada@"), await send("7", "ada@", copies=1.0)]
    answers.append(await model_calls(fence, send, "chat", to="ada@", order=7, copies=1))
    assert answers == ["sent to ada@"] * 3
    await fence.undo("key/send/7")
    assert "taken back" in (await fence.missed("chat")).text


@scene
async def test_a_changed_tool_is_no_conflict_but_another_value_still_is(shop):
    await shop.open(earlier := Mail().tool())
    await earlier(7, "ada@")

    @fenced(undo=None, key="order", was="send")
    async def deliver(order: int, to: str, language: str, copies: int = 2) -> str: ...

    await shop.open(deliver)
    assert await deliver(7, "ada@", "en") == "sent to ada@"
    with pytest.raises(KeyConflictError, match=r"differ: to\."):
        await deliver(7, "bob@", "en")


@pytest.mark.parametrize(
    ("changed", "name"),
    [
        ({"client": object()}, None),
        ({"card": SecretStr("5555")}, "card"),
        ({"items": {"tea": 1, "jam": 1}}, "items"),
        ({"note": "gift"}, "note"),
    ],
)
@scene
async def test_which_differences_count(shop, changed, name):
    @fenced(undo=None, key="order", unlogged="client")
    async def pay(order: int, client: object, card: SecretStr, items: dict, **more) -> None: ...

    await shop.open(pay)
    usual = {"client": object(), "card": SecretStr("4242"), "items": {"tea": 1}, "table": 4}
    await pay(7, **usual)
    with pytest.raises(KeyConflictError, match=rf"differ: {name}\.") if name else nullcontext():
        await pay(7, **usual | changed)


@pytest.mark.parametrize(
    ("names", "function"),
    [
        ("order", lambda args: args["order"]),
        (("order",), lambda args: (args["order"],)),
        (("order", "copies"), lambda args: (args["order"], args["copies"])),
    ],
)
@scene
async def test_names_give_the_ids_of_the_equivalent_function(shop, names, function):
    mail = Mail()
    for key in (function, names):
        await shop.open(send := mail.tool(key=key))
        await send(7, "ada@")
    assert len(mail.uuids) == 1


@pytest.mark.parametrize("key", ["order_id", ("order", "item"), (), "", ("order", 1), 7, {"order", "to"}])
def test_an_unfit_key_is_refused_at_the_declaration(key):
    with pytest.raises(UsageError, match="key"):
        Mail().tool(key=key)


@pytest.mark.parametrize("option", ["key", "resource"])
def test_a_function_that_expects_one_argument_is_refused(option):
    Mail().tool(**{option: lambda args: args["order"]})
    with pytest.raises(UsageError, match=f"{option}= gets a dict of all arguments"):
        Mail().tool(**{option: lambda order: f"mail:{order}"})


@pytest.mark.parametrize("option", ["key", "resource"])
@scene
async def test_an_error_in_such_a_function_has_its_cause(shop, option):
    await shop.open(send := Mail().tool(**{option: lambda args: args["order_id"]}))
    with pytest.raises((UsageError, NotDone), match="KeyError") as raised:
        await send(7, "ada@")
    assert raised.value.__cause__.args == ("order_id",)


@both_modes
@scene
async def test_equal_steps_on_two_logs_have_different_uuids(shop, in_doubt):
    mail = Mail()
    send = mail.tool(key=None, in_doubt=in_doubt)
    await shop.ask(await shop.open(send), send, 7, "ada@", step=1)
    async with Fence.open([send], connection=MemoryCluster().connect(), tenant=None) as fence:
        await shop.ask(fence, send, 7, "ada@", step=1)
        assert len(mail.sent) == 2
        await fence.rollback("trip")
    assert list(mail.sent) == mail.uuids[:1]


@both_modes
@scene(retention_ms=DAY_MS)
async def test_an_expired_key_is_refused_until_it_is_freed(shop, in_doubt, caplog):
    mail = Mail()
    fence = await shop.open(send := mail.tool(in_doubt=in_doubt))
    await send(7, "ada@")
    with pytest.raises(UsageError, match="has not expired"):
        await fence.free_key("key/send/7")
    for hours in (29 * 24, 0, 25, 29 * 24):
        await shop.pass_hours(hours)
        assert "too old" in await model_calls(fence, send, "chat", order=7, to="ada@")
        with pytest.raises(KeyConflictError, match="too old") as raised:
            await send(7, "bob@")
    await fence.rollback("chat")
    assert (mail.addresses, len(mail.uuids), shop.for_a_person()) == (["ada@"], 1, [])
    assert "free_key" in caplog.text

    await fence.free_key(raised.value.call_id)
    await shop.pass_hours(25)
    assert await send(7, "bob@") == "sent to bob@"  # under a UUID that the backend does not know


@pytest.mark.parametrize("is_rollback", [False, True])
@pytest.mark.parametrize("action", [ResolveAction.NO_EFFECT, ResolveAction.KEEP])
@scene(retention_ms=DAY_MS)
async def test_an_operators_word_outlasts_the_call(shop, action, is_rollback):
    async def refuse(undo):
        raise PersonNeeded("it is final")

    mail, alerts = Mail(*([] if is_rollback else [ConnectionResetError()])), []
    fence = await shop.open(send := mail.tool(undo=refuse), on_attention=alerts.append)
    await shop.ask(fence, send, 7, "ada@")
    if is_rollback:
        await fence.rollback("trip")
    await asyncio.sleep(600)
    async with shop.cluster.connect() as connection:
        await build_resolver(connection, action, "", lambda _: None).resolve(alerts[0].call_id)
    await shop.pass_hours(48)
    with pytest.raises(KeyConflictError) if action is ResolveAction.KEEP else nullcontext():
        assert await send(7, "bob@") == "sent to bob@"


async def find_nothing(_): ...


LOOKUP = {"in_doubt": "finish", "lookup": find_nothing, "max_attempts": 1, "settle": 1, "deferred": False}


@pytest.mark.parametrize("options", [{}, LOOKUP])
@pytest.mark.parametrize("error", [PermissionError(), ConnectionResetError()])
@scene(retention_ms=DAY_MS)
async def test_an_expired_key_that_has_had_no_effect_runs_as_usual(shop, error, options):
    mail = Mail(error)
    fence = await shop.open(send := mail.tool(**options))
    with pytest.raises((PermissionError, NotDone)):
        await send(7, "ada@")
    await shop.pass_hours(48)
    assert await shop.ask(fence, send, 7, "ada@") == "sent to ada@"
    await fence.rollback("trip")
    assert (mail.addresses, shop.for_a_person()) == ([], [])


class Address(BaseModel):
    city: str
    floor: int = 0


@scene
async def test_values_that_their_annotation_makes_equal_are_no_conflict(shop):
    @fenced(undo=None, key="order", share_result=True)
    async def send(order: int, to: Address, price: Decimal, tags: set[str]) -> str:
        return "sent"

    fence = await shop.open(send)
    await send(7, Address(city="Ulm"), Decimal("9.50"), {"a", "b"})
    assert await model_calls(fence, send, "chat", order=7, to={"city": "Ulm"}, price=9.5, tags=["b", "a"]) == "sent"


@scene
async def test_an_unlogged_value_that_the_first_call_lacked_is_a_conflict(shop):
    @fenced(undo=None, key="order", unlogged="card")
    async def pay(order: int, card: str | None = None) -> None: ...

    await shop.open(pay)
    await pay(7)
    await pay(7, None)
    with pytest.raises(KeyConflictError, match="card"):
        await pay(7, "4111")


@scene(retention_ms=DAY_MS)
async def test_the_undo_of_an_expired_call_is_not_taken_for_that_of_the_next_with_its_id(shop):
    async def refuse(undo):
        raise PersonNeeded("it is final")

    mail, add = Mail(), shop.tool()
    fence = await shop.open(add, send := mail.tool(key=None, undo=refuse))
    await shop.ask(fence, send, 7, "ada@", step="mail")
    await fence.rollback("trip")
    await shop.pass_hours(25)
    await shop.ask(fence, add, "a")
    for _ in range(2):
        assert await shop.ask(fence, send, 7, "ada@", step="mail") == "sent to ada@"
    assert "an expired call with the same id" in str(await fence.rollback("trip"))
    assert (len(mail.uuids), shop.changed) == (2, {})


@scene
async def test_a_repeated_step_with_other_arguments_does_not_get_the_late_answer_of_its_first_call(shop):
    mail = Mail()
    fence = await shop.open(send := mail.tool(key=None, in_doubt="finish", timeout=0.2, max_timeout=0.5))
    assert isinstance(await shop.ask(fence, send, 7, "ada@", step=1), NotDone)
    for _ in range(2):
        with pytest.raises(ToolChangedError):
            await shop.ask(fence, send, 7, "bob@", step=1)
        await asyncio.sleep(60)
    assert await shop.ask(fence, send, 7, "ada@", step=1) == "sent to ada@"
    assert mail.addresses == ["ada@"]
