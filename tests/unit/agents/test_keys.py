"""One id, one effect: equal keys with other arguments, keys by name, and the UUIDs of different calls."""

import asyncio
import warnings
from decimal import Decimal

import pytest
from pydantic import BaseModel, SecretStr

from epochfence.agents import Fence, KeyConflictWarning, NotDone, fenced, this_call
from epochfence.agents.loop import ToolLoop
from epochfence.calls.tools import PersonNeeded
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster
from tests.support.logs.shop import scene

pytestmark = pytest.mark.filterwarnings("error::epochfence.agents.KeyConflictWarning")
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
@scene
async def test_a_program_gets_the_first_result_and_a_warning(shop, in_doubt, caplog):
    mail = Mail()
    await shop.open(send := mail.tool(in_doubt=in_doubt))
    await send(7, "ada@")
    with pytest.warns(KeyConflictWarning, match="copies, to") as caught:
        assert await send(7, "bob@", 2) == "sent to ada@"
    assert caught[0].filename == __file__
    with pytest.raises(KeyConflictWarning):
        await send(7, "bob@")
    assert mail.addresses == ["ada@"]
    assert "other arguments" in caplog.text
    assert "@" not in caplog.text + str(caught[0].message)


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
    fence = await shop.open(send := Mail().tool())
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
    with pytest.raises(KeyConflictWarning, match=r"differ: to\."):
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
    with warnings.catch_warnings(record=True, action="always") as caught:
        await pay(7, **usual | changed)
    conflicts = [str(one.message) for one in caught if one.category is KeyConflictWarning]
    assert [f"differ: {name}." in text for text in conflicts] == ([True] if name else [])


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
    async with Fence.open([send], connection=MemoryCluster().connect()) as fence:
        await shop.ask(fence, send, 7, "ada@", step=1)
        assert len(mail.sent) == 2
        await fence.rollback("trip")
    assert list(mail.sent) == mail.uuids[:1]


@both_modes
@pytest.mark.parametrize("how", ["fails", "is rolled back", "is refused first"])
@scene(retention_ms=DAY_MS)
async def test_the_undo_of_an_expired_keys_repeat_is_escalated(shop, in_doubt, how, caplog):
    mail, alerts = Mail(), []
    fence = await shop.open(send := mail.tool(in_doubt=in_doubt), on_attention=alerts.append)
    await send(7, "ada@")
    await shop.pass_hours(29 * 24)
    if how == "is refused first":
        mail.errors = [PermissionError()]
        with pytest.raises(PermissionError):
            await send(7, "ada@")
        await shop.pass_hours(25)
    mail.errors = [] if how == "is rolled back" else [ConnectionResetError()]
    heard = await shop.ask(fence, send, 7, "ada@")
    if how == "is rolled back":
        assert (await fence.rollback("trip")).not_undone
    await asyncio.sleep(600)
    assert (mail.addresses, len(set(mail.uuids)), len(mail.uuids) > 1) == (["ada@"], 1, True)
    assert ["same key" in alert.cause for alert in alerts] == [True]
    assert "being undone" not in str(heard)
    assert "repeats an expired key" in caplog.text


@pytest.mark.parametrize("error", [PermissionError(), ConnectionResetError()])
@scene(retention_ms=DAY_MS)
async def test_a_key_that_has_had_no_effect_is_undone_as_usual(shop, error, caplog):
    mail = Mail(error)
    fence = await shop.open(send := mail.tool())
    with pytest.raises((PermissionError, NotDone)):
        await send(7, "ada@")
    await shop.pass_hours(48)
    assert await shop.ask(fence, send, 7, "ada@") == "sent to ada@"
    await fence.rollback("trip")
    assert (mail.addresses, shop.for_a_person()) == ([], [])
    assert "expired key" not in caplog.text


@both_modes
@scene(retention_ms=DAY_MS)
async def test_an_expired_key_keeps_its_uuid_through_refusals(shop, in_doubt):
    mail = Mail()
    fence = await shop.open(send := mail.tool(in_doubt=in_doubt))
    await send(7, "ada@")
    for _ in range(2):
        await shop.pass_hours(25)
        mail.errors = [PermissionError(), PermissionError()]
        for _ in range(2):
            with pytest.raises(PermissionError):
                await send(7, "ada@")
        await shop.ask(fence, send, 7, "ada@")
    await fence.rollback("trip")
    assert (mail.addresses, len(mail.uuids), len(set(mail.uuids))) == (["ada@"], 7, 1)


class Address(BaseModel):
    city: str
    floor: int = 0


@scene
async def test_values_that_their_annotation_makes_equal_are_no_conflict(shop):
    @fenced(undo=None, key="order")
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
    with pytest.raises(KeyConflictWarning, match="card"):
        await pay(7, "4111")


@pytest.mark.parametrize("key", [None, "order"])
@scene(retention_ms=DAY_MS)
async def test_the_undo_of_an_expired_call_is_not_taken_for_that_of_the_next_with_its_id(shop, key):
    async def refuse(undo):
        raise PersonNeeded("it is final")

    mail, add = Mail(), shop.tool()
    fence = await shop.open(add, send := mail.tool(key=key, undo=refuse))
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
    for address in ("ada@", "bob@", "ada@", "bob@"):
        heard = await shop.ask(fence, send, 7, address, step=1)
        assert isinstance(heard, NotDone) or heard == f"sent to {address}"
        await asyncio.sleep(60)
    assert mail.addresses == ["ada@", "bob@"]
