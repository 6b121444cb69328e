"""A call is identified by its request: generated values do not tell calls apart, and hidden ones do."""

import asyncio
import hashlib
import io
from collections.abc import Iterable
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from functools import partial
from itertools import count, pairwise
from typing import Annotated
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field, PlainSerializer, SecretStr, model_validator
from structlog.testing import capture_logs

from epochfence.agents import Fence, NotDone, ToolChangedError, fenced
from epochfence.agents.adapter import CallIdentity, ModelCall
from epochfence.agents.loop import ToolLoop
from epochfence.errors import UsageError
from epochfence.settings import load_settings
from tests.support.logs.shop import scene
from tests.support.requests.adapters import on_loop, on_pydantic_ai
from tests.support.tool_defaults import fenced_with_defaults

REFUSED = "same key and other arguments"
TEA = {"table": 7, "order": {"item": "tea", "pin": "7391x"}}
OTHER_PIN = {"table": 7, "order": {"item": "tea", "pin": "2468x"}}


class Order(BaseModel):
    item: str
    pin: str
    id: UUID = Field(default_factory=uuid4)


class SecretOrder(Order):
    pin: SecretStr


class ExcludingOrder(Order):
    pin: str = Field(exclude=True)


each_hidden_value = pytest.mark.parametrize(
    ("annotation", "unlogged"), [(SecretOrder, ()), (ExcludingOrder, ()), (dict, "order")]
)


class Till:
    """Each payment raises the next of `errors` after its effect. The undo removes every payment."""

    def __init__(self, *errors):
        self.paid, self.errors = [], list(errors)

    def tool(self, annotation=Order, **options):
        @fenced_with_defaults(**{"undo": None, "timeout": 30, "settle": 5, "logged": "pin"} | options)
        async def pay(table: int, order: annotation, user: str = "") -> str:
            self.paid.append(order)
            if self.errors:
                raise self.errors.pop(0)
            return f"payment {len(self.paid)}"

        return pay

    async def refund(self, undo):
        self.paid.clear()


async def open_with_keys(shop, tool, keys):
    connection = await shop.stack.enter_async_context(shop.cluster.connect())
    connection.digest_keys = tuple(keys.split())
    return await shop.stack.enter_async_context(Fence.open([tool], connection=connection, tenant=None))


@pytest.fixture
def scrypt_inputs(monkeypatch):
    inputs, scrypt = [], hashlib.scrypt
    monkeypatch.setattr(hashlib, "scrypt", lambda text, **options: inputs.append(text) or scrypt(text, **options))
    return inputs


# ---- keys ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("unlogged", "chat", "joins"), [((), "a", False), ((), "b", False), ("user", "a", True), ("user", "b", False)]
)
@scene
async def test_what_the_application_adds_counts_under_a_key(shop, unlogged, chat, joins):
    till = Till()
    fence = await shop.open(pay := till.tool(key="table", unlogged=unlogged))
    await on_loop(fence, partial(pay, user="alice"), TEA, "a", "1")

    assert ("payment 1" if joins else "differ: user") in await on_loop(fence, partial(pay, user="bob"), TEA, chat, "2")
    assert await on_loop(fence, partial(pay, user="alice"), TEA, "a", "3") == "payment 1"
    assert len(till.paid) == 1


@pytest.mark.parametrize("ask", [on_loop, on_pydantic_ai])
@scene
async def test_generated_values_never_join_another_conversation(shop, ask):
    fence = await shop.open(pay := Till().tool(key="table"))
    with capture_logs() as lines:
        assert [await ask(fence, pay, TEA, "a", reply) for reply in "12"] == ["payment 1"] * 2
        assert not any("parameters" in line for line in lines)
        assert REFUSED in await ask(fence, pay, TEA, "b", "3")
    assert [line["parameters"] for line in lines if "parameters" in line] == ["order"]


@pytest.mark.parametrize("base", [BaseModel, Order, SecretOrder, ExcludingOrder])
@scene
async def test_after_a_deploy_a_key_still_tells_amounts_and_options_apart(shop, base):
    class Priced(base):
        amount: Decimal

    @fenced(undo=None, key="table", logged="pin")
    async def pay(table: int, order: Priced, user: str = "", note: str = "") -> str:
        raise AssertionError

    def request(amount, **options):
        return {"table": 7, "order": {"amount": amount} | ({} if base is BaseModel else TEA["order"]), **options}

    old = Till().tool(Priced, key="table")
    await on_loop(await shop.open(old), old, request("10"), "a", "1")
    fence = await shop.open(pay)

    assert await on_loop(fence, pay, request("10"), "a", "2") == "payment 1"
    assert REFUSED in await on_loop(fence, pay, request("9000"), "a", "3")
    assert REFUSED in await on_loop(fence, pay, request("10", note="to go"), "a", "4")


# ---- replays and retries ---------------------------------------------------------------------------------------------


@scene
async def test_a_validator_does_not_change_the_history(shop):
    class Stamped(Order):
        @model_validator(mode="before")
        @classmethod
        def stamp(cls, data):
            data["pin"] = uuid4().hex
            return data

    fence = await shop.open(pay := Till().tool(Stamped))
    sent = {"table": 7, "order": {"item": "tea"}}
    for _ in range(2):
        loop = ToolLoop(fence, "a", [{"role": "user", "content": "Please"}], [pay], turn="m1")
        assert await loop.call("pay", sent, response_id="1", tool_call_id="1") == "payment 1"
    assert sent["order"] == {"item": "tea"}


class PrivatePin(BaseModel):
    _pin: str = ""

    @model_validator(mode="wrap")
    @classmethod
    def keep_pin(cls, data, handler):
        order = handler(data)
        order._pin = data.get("pin", "")
        return order


class MaskedPin(BaseModel):
    pin: Annotated[str, PlainSerializer(lambda _: "xxxx")]


@dataclass
class AnnotatedPin:
    pin: Annotated[str, Field(exclude=True)]


@pytest.mark.parametrize("annotation", [PrivatePin, MaskedPin, AnnotatedPin])
@scene
async def test_a_value_that_its_class_does_not_dump_still_counts(shop, annotation):
    fence = await shop.open(pay := Till().tool(annotation))
    answers = [await on_loop(fence, pay, request, "a", "1") for request in [TEA, OTHER_PIN] * 2]
    assert answers == ["payment 1", "payment 2"] * 2
    if annotation is not PrivatePin:  # a step has no JSON that would show it
        with fence.step("b", step=1, tool_call_id="1"):
            assert [await pay(7, annotation(pin=pin)) for pin in ("1111", "2222")] == ["payment 3", "payment 4"]


class Incomparable:
    """Has no JSON, and its `==` has no truth value, like a data frame's."""

    __hash__ = None

    def __eq__(self, other):
        return self

    def __bool__(self):
        raise ValueError


@pytest.mark.parametrize("is_validated", [False, True])
@scene
async def test_an_object_among_an_adapters_arguments_does_not_hide_the_others(shop, is_validated):
    fence = await shop.open(pay := Till().tool(object, unlogged="order"))
    answers = []
    for table in (7, 8, 7):
        arguments = {"table": table, "order": Incomparable()}
        sent = {"table": table, "order": [1]} if is_validated else None
        call = ModelCall(partial(CallIdentity, "a", "1", "1"), "pay", "1", arguments, fence.tool_of(pay), sent=sent)
        answers.append(await fence.around(call, partial(pay, **arguments)))
    assert answers == ["payment 1", "payment 2", "payment 1"]


@scene
async def test_pydantic_ai_spreads_a_sole_parameter(shop):
    numbers = count(1)

    @fenced(undo=None, key=lambda args: args["order"].item, logged="pin")
    async def pay(order: SecretOrder) -> str:
        return f"payment {next(numbers)}"

    fence = await shop.open(pay)
    assert [await on_pydantic_ai(fence, pay, TEA["order"], "a", reply) for reply in "12"] == ["payment 1"] * 2
    assert REFUSED in await on_pydantic_ai(fence, pay, OTHER_PIN["order"], "a", "3")


@scene
async def test_equal_json_for_two_bindings_of_one_function_is_no_retry(shop):
    till = Till(ConnectionError())
    fence = await shop.open(pay := till.tool(in_doubt="finish"))
    tools = {user: partial(pay, user=user) for user in ("alice", "bob")}
    loop = ToolLoop(fence, "a", [{"role": "user", "content": "Please"}], tools, turn="m1")

    answers = [
        await loop.call(name, TEA, response_id=reply, tool_call_id=reply)
        for reply, name in zip("123", ["alice", "alice", "bob"], strict=True)
    ]

    assert (answers[-1], len(till.paid)) == ("payment 2", 2)


@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
@scene
async def test_a_replay_in_another_spelling_takes_over_from_a_dead_process(shop, in_doubt):
    started = asyncio.Event()

    def create_tool(seconds):
        @fenced(undo=None, key=None, idempotent=True, in_doubt=in_doubt, timeout=60)
        async def pay(table: int, pin: SecretStr) -> str:
            started.set()
            await asyncio.sleep(seconds)
            return "paid"

        return pay

    dying, crash = await shop.mortal(slow := create_tool(1_000))
    lost = asyncio.create_task(on_loop(dying, slow, {"table": "7", "pin": "7391"}, "a", "1"))
    await started.wait()
    crash()
    fence = await open_with_keys(shop, pay := create_tool(0), "new")
    assert await on_loop(fence, pay, {"table": 7, "pin": "7391"}, "a", "1") == "paid"
    lost.cancel()
    await asyncio.gather(lost, return_exceptions=True)


@scene
async def test_another_users_equal_json_does_not_wait_for_an_undo(shop):
    till = Till(ConnectionError())
    fence = await shop.open(pay := till.tool(undo=till.refund))
    await on_loop(fence, partial(pay, user="alice"), TEA, "a", "1")

    async with asyncio.timeout(1):
        assert "payment" in await on_loop(fence, partial(pay, user="bob"), TEA, "b", "1")


@pytest.mark.parametrize(
    "content",
    [b"\x89PNG", frozenset([SecretStr("front")]), {"page": b"\xff"}, memoryview(b"\x89GIF").cast("B", (2, 2)), None],
)
@scene
async def test_a_step_tells_unlogged_values_apart(shop, content):
    attached = []

    @fenced(undo=None, key=None, unlogged="content")
    async def attach(content=None) -> int:
        attached.append(content)
        return len(attached)

    fence = await shop.open(attach)
    for order in (1, -1):
        with fence.step("a", step=1, tool_call_id="1"):
            assert [await attach(one) for one in [content, b"\x89GIF"][::order]] == [1, 2][::order]


@pytest.mark.parametrize("header", [b"\x89PNG", b"text\n"])
@scene
async def test_an_unlogged_file_is_compared_and_reaches_the_tool_unread(shop, header):
    uploaded = []

    @fenced(undo=None, key=None, unlogged="file")
    async def upload(file) -> None:
        uploaded.append(file.read())

    fence = await shop.open(upload)
    for _ in range(2):
        with fence.step("a", step=1, tool_call_id="1"):
            await upload(io.BytesIO(header + b"front"))
            await upload(io.BytesIO(header + b"back"))
    assert uploaded == [header + b"front", header + b"back"]


@scene
async def test_a_step_that_generates_an_excluded_value_is_refused_unless_a_default_does(shop):
    class Traced(BaseModel):
        trace: UUID = Field(exclude=True, default_factory=uuid4)

    fence = await shop.open(pay := Till().tool(Traced))
    assert [await shop.ask(fence, pay, 7, Traced(), step=1) for _ in range(2)] == ["payment 1"] * 2
    await shop.ask(fence, pay, 7, Traced(trace=uuid4()), step=2)
    with pytest.raises(ToolChangedError, match="not logged"):
        await shop.ask(fence, pay, 7, Traced(trace=uuid4()), step=2)


@scene
async def test_a_client_with_a_connection_or_a_cycle_is_not_compared(shop):
    fence = await shop.open(pay := Till().tool(dict, unlogged="order"))
    for uses in range(2):
        cyclic = {"uses": uses}
        cyclic["self"] = cyclic
        assert await shop.ask(fence, pay, 7, {"uses": uses, "socket": object()}, step=1) == "payment 1"
        assert await shop.ask(fence, pay, 7, cyclic, step=2) == "payment 2"


@pytest.mark.parametrize("has_id", [False, True])
@scene
async def test_an_object_with_only_a_secret_needs_an_id(shop, has_id):
    class Account:
        id = 7 if has_id else None

        def __init__(self, token):
            self._token = token

        @fenced(undo=None, key=None)
        async def charge(self) -> None:
            pass

    fence = await shop.open(Account.charge)
    with nullcontext() if has_id else pytest.raises(UsageError, match="`id`"):
        await shop.ask(fence, Account("alice").charge, step=1)


@pytest.mark.parametrize("options", [{}, {"key": "table"}, {"in_doubt": "finish"}])
@scene
async def test_a_parameter_may_become_a_secret(shop, options):
    till = Till(*[ConnectionError()] * ("in_doubt" in options))
    answers = []
    for reply, annotation in {"1": str, "2": SecretStr}.items():
        fence = await shop.open(pay := till.tool(annotation, **options))
        answers.append(await on_loop(fence, pay, {"table": 7, "order": "7391"}, "a", reply if options else "1"))
    assert (len(till.paid), "payment" in answers[1]) == (1, "payment" in answers[0])
    if "key" in options:
        assert REFUSED in await on_loop(fence, pay, {"table": 7, "order": "2468"}, "a", "3")


@scene
async def test_patches_that_clear_different_fields_differ(shop):
    class Patch(BaseModel):
        phone: str | None = None
        email: str | None = None

    fence = await shop.open(pay := Till().tool(Patch, key="table"))
    await on_loop(fence, pay, {"table": 7, "order": {"phone": None}}, "a", "1")
    assert REFUSED in await on_loop(fence, pay, {"table": 7, "order": {"email": None}}, "a", "2")


@scene
async def test_an_added_object_that_cannot_be_compared_is_refused_in_another_chat(shop):
    fence = await shop.open(pay := Till().tool(str, key="table", unlogged="user"))
    with capture_logs() as lines:
        for chat in "ab":
            await on_loop(fence, partial(pay, user=object()), {"table": 7, "order": "tea"}, chat, "1")
    assert [line["parameters"] for line in lines if "parameters" in line] == ["perhaps user"]


@scene
async def test_an_iterable_field_keeps_its_items(shop):
    class Seats(BaseModel):
        numbers: Iterable[int]

    till = Till()
    fence = await shop.open(pay := till.tool(Seats))
    for _ in range(2):
        with fence.step("trip", step=1, tool_call_id="a"):
            for numbers in ([1, 2], [3]):
                await pay(7, Seats(numbers=numbers))
    assert [list(order.numbers) for order in till.paid] == [[1, 2], [3]]


# ---- digests ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("annotation", "digest_count"), [(Order, 0), (ExcludingOrder, 1)])
@scene
async def test_only_a_hidden_value_costs_a_slow_digest(shop, scrypt_inputs, annotation, digest_count):
    class Converted(annotation):
        when: datetime
        amount: Decimal

    fence = await shop.open(pay := Till().tool(Converted, in_doubt="finish"))
    order = TEA["order"] | {"when": "2030-01-01 10:00+00:00", "amount": "1.50"}
    assert await on_loop(fence, pay, {"table": "7", "order": order}, "a", "1") == "payment 1"
    assert len(scrypt_inputs) == digest_count


@each_hidden_value
@pytest.mark.parametrize("keys", ["", "new"])
@scene
async def test_no_digest_in_the_log_is_a_fast_hash_of_a_hidden_value(shop, monkeypatch, annotation, unlogged, keys):
    """With the slow hash made constant, whatever still depends on the PIN has bypassed it."""
    monkeypatch.setattr("epochfence.calls.keys.equality.DigestKey.digest", lambda *_, **__: "0" * 32)
    if not keys:
        monkeypatch.setattr(hashlib, "scrypt", lambda *_, **__: bytes(16))
    fence = await open_with_keys(shop, pay := Till().tool(annotation, unlogged=unlogged), keys)
    for chat, request in {"a": TEA, "b": OTHER_PIN}.items():
        await on_loop(fence, pay, {"table": 7, "order": request["order"] | {"id": str(UUID(int=1))}}, chat, "1")

    first, second = [found.decision.dispatch.arguments for found in shop.cluster.decisions() if found.decision.dispatch]
    assert first == second


ROTATION = [("", "old"), *pairwise(["old", "old new", "new old", "new"]), ("old", "new old"), ("new old", "old new")]


@pytest.mark.rotating(one_in=3, each="scenario")
@each_hidden_value
@pytest.mark.parametrize("scenario", ["replay", "changed", "key", "doubt", "undo"])
@pytest.mark.parametrize(("before", "after"), [*ROTATION, ("old", "new"), ("old", "")])
@scene
async def test_a_retry_has_no_second_effect_across_a_rotation(shop, annotation, unlogged, scenario, before, after):
    till = Till(*[ConnectionError()] * (scenario in ("doubt", "undo")))
    options = {"key": {"key": "table"}, "doubt": {"in_doubt": "finish"}, "undo": {"undo": till.refund}}
    answers = []
    for reply, keys in {"1": before, "2": after}.items():
        pay = till.tool(annotation, unlogged=unlogged, **options.get(scenario, {}))
        fence = await open_with_keys(shop, pay, keys)
        if scenario == "changed" and not answers:
            await on_loop(fence, pay, OTHER_PIN, "a", "1")
            till.paid.clear()
        answers.append(await on_loop(fence, pay, TEA, "a", reply if scenario in options else "1"))
    await asyncio.sleep(300)

    assert len(till.paid) == 1
    is_refused = (before, after) not in ROTATION and scenario != "undo"
    assert ("digest_keys" in answers[1]) is is_refused
    assert (answers[1] == "payment 1") is (not is_refused and scenario != "doubt")


@scene
async def test_a_step_with_a_secret_parameter_survives_a_rotation(shop):
    till, answers = Till(), []
    for step, keys in [(1, ""), (1, "old"), (2, "old"), (2, "new old"), (2, "new")]:
        fence = await open_with_keys(shop, pay := till.tool(SecretStr), keys)
        answers.append(await shop.ask(fence, pay, 7, SecretStr("7391"), step=step))
    assert answers[:4] == ["payment 1", "payment 1", "payment 2", "payment 2"]
    assert (isinstance(answers[4], NotDone), len(till.paid)) == (True, 2)


@pytest.mark.parametrize(
    ("text", "keys"),
    [
        ("n3w,0ld", ["n3w", "0ld"]),
        ("n3w 0ld=", ["n3w", "0ld="]),
        ('["n3w", "0ld"]', ["n3w", "0ld"]),
        ("987654", ["987654"]),
    ],
)
def test_the_keys_come_from_a_variable_and_are_never_shown(monkeypatch, text, keys):
    monkeypatch.setenv("EPOCHFENCE_DIGEST_KEYS", text)
    assert load_settings().digest_keys == keys
    assert keys[0] not in repr(load_settings())
    with pytest.raises(UsageError, match="digest_keys") as raised:
        load_settings(digest_keys=[*keys, ""])
    assert keys[0] not in str(raised.value)
