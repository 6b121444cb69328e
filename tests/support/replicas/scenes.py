"""The scenes. `first` runs on the replica that fails, and again on the other one. `beside` runs on the other one.

A caller adds each effect that it learns of to `told`.
"""

import asyncio
import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from uuid import uuid4

from epochfence.agents import NotDone, SupersededError
from epochfence.calls import UnknownConversationError
from epochfence.errors import LateRetryError
from tests.support.replicas.shop import SoldOutError

HOUR_S = 3_600
_THINKING_S = 0.5


@dataclass
class Told:
    """What the callers know."""

    effects: set = field(default_factory=set)
    taken_back: set = field(default_factory=set)
    """Items that a rollback has covered."""
    not_undone: list = field(default_factory=list)
    """The call_ids that its report has excepted."""
    is_sent: bool = False
    has_begun: bool = False
    """These two are about a chat's first turn."""
    has_first_answer: asyncio.Event = field(default_factory=asyncio.Event)


@dataclass(frozen=True)
class Scene:
    first: Callable
    moods: dict = field(default_factory=dict)
    beside: Callable | None = None
    retention_ms: int = 24 * HOUR_S * 1000
    once: tuple = ()
    """Items that may have only one effect."""
    undo_s: float = 0


def insisting(tool, row, item, conversation="ada", after_s=0):
    """A model that asks again with the same arguments, until it hears of a success."""

    async def caller(agent, told):
        await asyncio.sleep(after_s)
        for step in range(4):
            with suppress(NotDone, SoldOutError):
                told.effects.update(await agent.call(conversation, step, tool, row, item))
                return

    return caller


def in_transaction(fails):
    async def caller(agent, told):
        with suppress(NotDone, LookupError):
            async with agent.fence.transaction("trip", timeout=20):
                made = await agent.call("trip", 0, "change", "order", "flight")
                made += await agent.call("trip", 1, "change", "order", "hotel")
                if fails:
                    raise LookupError
            told.effects.update(made)

    return caller


def visa_for(trip, after_s=0, rolls_back=False):
    """A trip that relies on a shared visa, or is rolled back after a minute."""

    async def caller(agent, told):
        await asyncio.sleep(after_s)
        with suppress(NotDone):
            async with agent.fence.transaction(trip, timeout=30):
                made = await agent.call(trip, 0, "charge", "passport", "visa")
            told.effects.update([] if rolls_back else made)
        if rolls_back:
            await asyncio.sleep(60)
            await agent.fence.rollback(trip)

    return caller


_TRIP = (("change", "order", "flight"), ("book", "room", "hotel"), ("change", "order", "car"))


async def _three_calls(agent, told):
    for step, call in enumerate(_TRIP):
        with suppress(NotDone, SoldOutError):
            told.effects.update(await agent.call("trip", step, *call))


async def _roll_back(agent, told):
    report = await agent.fence.rollback("trip")
    # A pause can escalate an undo. The rollback then goes on, so the shop must still end without those effects.
    told.not_undone += [call.call_id for call in report.not_undone if "in the background" not in call.reason]
    told.taken_back.update(item for _, _, item in _TRIP)


async def rolled_back(agent, told):
    await _three_calls(agent, told)
    await _roll_back(agent, told)


async def rollback_in_flight(agent, told):
    """The user cancels while the last call is on its way, and a second click cancels again."""
    for step, call in enumerate(_TRIP[:2]):
        with suppress(NotDone, SoldOutError):
            told.effects.update(await agent.call("trip", step, *call))
    flying = asyncio.ensure_future(agent.call("trip", 2, *_TRIP[2]))
    flying.add_done_callback(lambda done: done.cancelled() or done.exception())
    await asyncio.sleep(1)
    await _roll_back(agent, told)


async def second_rollback(agent, told):
    await asyncio.sleep(1.5)
    with suppress(UnknownConversationError):
        await agent.fence.rollback("trip")


async def over_two_days(agent, told):
    """A key is declined at hour 0 and paid at hour 20. At hour 25 the log has forgotten the first try."""
    for hour in (0, 20, 25):
        await asyncio.sleep(hour * HOUR_S - asyncio.get_running_loop().time())
        with suppress(NotDone, SoldOutError):
            told.effects.update(await agent.call(f"hour {hour}", 0, "pay", "invoice", "payment"))


async def after_forgetting(agent, told):
    """The resource's ledger and its first call are forgotten before the second call."""
    try:
        await insisting("change", "order", "address")(agent, told)
    except LateRetryError:  # a replica that repeats the job after the retention must not make this call again
        if asyncio.get_running_loop().time() < HOUR_S:
            raise
    await asyncio.sleep(2 * HOUR_S - asyncio.get_running_loop().time())
    await insisting("change", "order", "gift", "later")(agent, told)


async def asks_once(agent, told):
    await asyncio.sleep(1)
    with suppress(NotDone):
        told.effects.update(await agent.call("ada", 0, "book", "seat", "seat"))
    told.has_first_answer.set()


async def retries_elsewhere(agent, told):
    """The model has read that its call was not done, and its retry reaches the other replica."""
    await told.has_first_answer.wait()
    if not told.effects:
        with suppress(NotDone):
            told.effects.update(await agent.call("ada", 1, "book", "seat", "seat"))


def crowd(tool):
    """Three conversations call one tool at once. With small pools, their attempts and undos queue."""

    async def caller(agent, told):
        await asyncio.gather(*(insisting(tool, name, name, name)(agent, told) for name in "abc"))

    return caller


def chat_turn(tool, item, after_s=0):
    """An exclusive run whose model asks for the item, in new words each time, until it reads of a success."""

    async def caller(agent, told):
        await asyncio.sleep(after_s)
        messages = [{"role": "user", "content": item}]
        loop = agent.open_loop(messages, turn=item)
        with suppress(SupersededError):
            for _ in range(4):
                await loop.restore()
                told.has_begun = True
                if answers := [one["content"] for one in messages if str(one.get("content")).startswith("[[")]:
                    told.effects.update(tuple(one) for text in answers for one in json.loads(text.splitlines()[0]))
                    break
                await asyncio.sleep(_THINKING_S)
                name = uuid4().hex
                call = {"name": tool, "arguments": json.dumps({"row": name, "item": item})}
                messages.append({"role": "assistant", "tool_calls": [{"id": name, "function": call}]})
                answer = await loop.call(**call, response_id=name, tool_call_id=name)
                messages.append({"role": "tool", "tool_call_id": name, "content": answer})
            await loop.end_turn()

    return caller


def edit_after(seconds):
    """The user edits the first message, if a run has begun for it."""

    async def caller(agent, told):
        await asyncio.sleep(seconds)
        if not told.has_begun:
            return
        told.taken_back.add("seat")
        await agent.fence.rollback("chat", after_turn=None)

    return caller


async def turn_to_edit(agent, told):
    """It is not sent again, because a run that begins after the Edit is a new request."""
    if not told.is_sent:
        told.is_sent = True
        await chat_turn("book", "seat")(agent, told)


_BOOK, _CHANGE = insisting("book", "seat", "seat"), insisting("change", "order", "address")
_RIVAL = insisting("change", "order", "gift", "bob", after_s=0.5)
_RACER = insisting("change", "order", "gift", "bob")
_BUNDLE = insisting("bundle", "box", "box")
_PAY = insisting("pay", "invoice", "payment")
_CHARGE = insisting("charge", "card", "fee")

SCENES = {
    "plain": Scene(_BOOK),
    "plain-slow": Scene(_BOOK, {"seat": ["slow"]}),
    "plain-lost": Scene(_BOOK, {"seat": ["lost"]}),
    "retry-elsewhere": Scene(asks_once, {"seat": ["lost"]}, retries_elsewhere),
    "resource-race": Scene(_CHANGE, {}, _RACER),
    "resource-slow": Scene(_CHANGE, {"address": ["slow"]}, _RIVAL),
    "resource-lost": Scene(_CHANGE, {"address": ["lost"]}, _RIVAL),
    "nested": Scene(_BUNDLE),
    "nested-slow": Scene(_BUNDLE, {"box": ["slow"]}),
    "nested-inner-lost": Scene(_BUNDLE, {"part 2": ["lost"]}),
    "nested-refused": Scene(_BUNDLE, {"box": ["refused"]}),
    "key-race": Scene(_PAY, {}, insisting("pay", "invoice", "payment", "bob"), once=("payment",)),
    "key-lost": Scene(
        _PAY, {"payment": ["refused", "lost"]}, insisting("pay", "invoice", "payment", "bob", 0.5), once=("payment",)
    ),
    "idempotent-double-click": Scene(
        _CHARGE, {"fee": ["busy", "refused"]}, insisting("charge", "card", "fee", "bob", 0.3), once=("fee",)
    ),
    "idempotent-late-takeover": Scene(_CHARGE, {"fee": ["busy", "straggler"]}, once=("fee",)),
    "idempotent-hold": Scene(visa_for("spring", rolls_back=True), {"visa": ["busy"]}, visa_for("autumn", after_s=1)),
    "dead-inner-call": Scene(insisting("order", "stock", "lamp"), {"lamp": ["lost"]}),
    "inner-undo-under-outer": Scene(insisting("wrap", "parcel", "paper"), {"ribbon": ["lost"]}),
    "crowd-of-undos": Scene(crowd("book"), {name: ["lost"] for name in "abc"}, undo_s=3),
    "crowd-of-retries": Scene(crowd("send"), {"a": ["lost"], "b": ["busy"], "c": ["busy"]}),
    "transaction": Scene(in_transaction(fails=False)),
    "transaction-fails": Scene(in_transaction(fails=True)),
    "transaction-slow": Scene(in_transaction(fails=False), {"hotel": ["slow"]}),
    "rollback": Scene(rolled_back),
    "rollback-in-flight": Scene(rollback_in_flight, {"car": ["slow"]}, second_rollback),
    "resent-turn": Scene(chat_turn("book", "seat"), once=("seat",)),
    "double-submit": Scene(chat_turn("book", "seat"), {}, chat_turn("book", "seat", 0.2), once=("seat",)),
    "resent-in-tool": Scene(
        chat_turn("bundle", "box"), {"box": ["busy"]}, chat_turn("bundle", "box", 1), once=("box",)
    ),
    "edit-while-thinking": Scene(turn_to_edit, {}, edit_after(0.2)),
    "edit-in-tool": Scene(turn_to_edit, {"seat": ["busy"]}, edit_after(1)),
    "forgotten-key": Scene(over_two_days, {"payment": ["closed"]}, once=("payment",)),
    "forgotten-resource": Scene(after_forgetting, {"gift": ["lost"]}, retention_ms=HOUR_S * 1000),
}
