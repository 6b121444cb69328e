"""Under a key, an object without a JSON form is compared by its id, so a second user never reads the first's result."""

import functools
import inspect
import random
from dataclasses import dataclass
from functools import partial
from typing import Any
from uuid import UUID

import pytest
import sqlalchemy
from django.utils.functional import SimpleLazyObject
from pydantic import BaseModel, Field
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from epochfence.agents import KeyConflictError, NotDone, fenced
from epochfence.agents.adapter import CallIdentity, ModelCall
from tests.support.logs.shop import scene
from tests.support.requests import adapters
from tests.support.requests.adapters import on_loop

REFUSED = "same key and other arguments"
ORDER = {"order": 7}


class User:
    def __init__(self, id):
        self.id = id


@dataclass
class Dependencies:
    user: Any
    database: Any


class Context(BaseModel):
    user: Any = Field(exclude=True)


class Base(DeclarativeBase):
    pass


class Row(Base):
    __tablename__ = "users"
    id: Mapped[int] = mapped_column(primary_key=True)


def build_pay(paid, **options):
    @fenced(undo=None, key="order", share_result=True, **{"unlogged": "user"} | options)
    async def pay(order: int, user: object = None) -> str:
        """Pay for an order."""
        paid.append(user)
        return f"receipt {len(paid)}"

    return pay


def draw_user_factory(draw):
    """Return a function from a number to a new object for that user."""
    attribute = draw.choice(["id", "pk", "uuid"])
    to_id = draw.choice([int, "user-{}".format, lambda number: UUID(int=number), lambda number: ("shop", number)])
    storage = draw.choice(["dict", "slots", "property"])
    namespace = {"__slots__": (attribute, "visits")} if storage == "slots" else {}
    if storage == "property":
        namespace[attribute] = property(lambda self: self._id)
    cls = type("Customer", (), namespace)
    hold = draw.choice(
        [
            lambda user: user,
            lambda user: user,
            lambda user: SimpleLazyObject(lambda: user),
            lambda user: {"user": user, "database": object()},
            lambda user: [user],
            lambda user: Dependencies(user, object()),
            lambda user: Context(user=user),
        ]
    )

    def make(number):
        user = cls()
        setattr(user, "_id" if storage == "property" else attribute, to_id(number))
        user.visits = draw.random()
        return hold(user)

    return make


def add_by_wrapper(pay, user):
    """Add the user as an application does for a framework that reads the tool's signature."""

    @functools.wraps(pay)
    async def wrapper(order: int) -> str:
        return await pay(order, user=user)

    signature = inspect.signature(pay)
    wrapper.__signature__ = signature.replace(parameters=[signature.parameters["order"]])
    wrapper.__annotations__ = {"order": int, "return": str}
    return wrapper


WAYS = [(on_loop, lambda pay, user: partial(pay, user=user))] + [
    (getattr(adapters, f"on_{name}"), add_by_wrapper)
    for name in ("loop", "pydantic_ai", "langchain", "openai_agents", "mcp", "fastmcp")
]


@pytest.mark.parametrize("seed", range(56))
@scene
async def test_only_the_same_user_gets_the_result(shop, seed):
    draw, paid = random.Random(seed), []
    make_user = draw_user_factory(draw)
    ask, add = WAYS[seed % len(WAYS)]
    fence = await shop.open(pay := build_pay(paid, unlogged=draw.choice(["user", ()])))

    assert await ask(fence, add(pay, make_user(0)), ORDER, "a", "1") == "receipt 1"
    told = await ask(fence, add(pay, make_user(0)), ORDER, "b", "2")
    is_held = not any(hasattr(make_user(0), name) for name in ("id", "pk", "uuid"))
    assert ("differ: perhaps user" if is_held else "receipt 1") in told  # what stands beside it cannot be compared
    assert "differ: user" in await ask(fence, add(pay, make_user(1)), ORDER, "c", "3")
    assert len(paid) == 1


@pytest.mark.parametrize("state", ["loaded", "expired", "detached", "expired and detached", "unsaved"])
@scene
async def test_a_row_of_sqlalchemy_is_compared_without_a_query(shop, state):
    engine = sqlalchemy.create_engine("sqlite://")
    shop.stack.callback(engine.dispose)
    Base.metadata.create_all(engine)
    session = shop.stack.enter_context(Session(engine, expire_on_commit="expired" in state))
    alice, bob = Row(id=1), Row(id=2)
    if state != "unsaved":
        session.add_all([alice, bob])
        session.commit()
    if "detached" in state:
        session.close()
    queries = []
    sqlalchemy.event.listen(engine, "before_cursor_execute", lambda *arguments: queries.append(arguments))
    fence = await shop.open(pay := build_pay([]))

    assert await on_loop(fence, partial(pay, user=Row(id=1)), ORDER, "a", "1") == "receipt 1"
    assert await on_loop(fence, partial(pay, user=alice), ORDER, "b", "1") == "receipt 1"
    assert REFUSED in await on_loop(fence, partial(pay, user=bob), ORDER, "c", "1")
    assert queries == []


@pytest.mark.parametrize(
    ("first", "second", "chat", "outcome"),
    [
        (User(1), User(2), "a", "result"),  # a conversation has one user, but its session objects may change
        (User(1), type("Admin", (User,), {})(1), "b", "refusal"),
        (User(1), User(None), "b", "refusal"),
        (User(1), None, "b", "refusal"),
        (User(None), User(None), "b", "refusal"),
        (Dependencies("alice", User(1)), Dependencies("bob", User(1)), "b", "refusal"),
        (Context(user=User(None)), Context(user=User(None)), "b", "refusal"),
        (User(None), User(1), "b", "refusal"),  # the tool may have saved it
    ],
)
@pytest.mark.parametrize("unlogged", ["user", ()])
@scene
async def test_what_a_second_object_gets(shop, unlogged, first, second, chat, outcome):
    fence = await shop.open(pay := build_pay([], unlogged=unlogged))
    await on_loop(fence, partial(pay, user=first), ORDER, "a", "1")
    told = await on_loop(fence, partial(pay, user=second), ORDER, chat, "2")

    assert (REFUSED if outcome == "refusal" else "receipt 1") in told


@scene
async def test_an_object_that_a_callback_puts_among_the_models_arguments_counts(shop):
    fence = await shop.open(pay := build_pay([]))

    def ask(chat, user):
        arguments = ORDER | {"user": user}
        call = ModelCall(partial(CallIdentity, chat, "1", "1"), "pay", "1", arguments, fence.tool_of(pay))
        return fence.around(call, partial(pay, **arguments))

    assert [await ask(chat, User(1)) for chat in "ab"] == ["receipt 1"] * 2
    with pytest.raises(NotDone, match=REFUSED):
        await ask("c", User(2))


@scene
async def test_application_code_is_refused_for_another_user(shop):
    fence = await shop.open(pay := build_pay([]))
    assert [await shop.ask(fence, pay, 7, User(1)) for _ in range(2)] == ["receipt 1"] * 2
    with pytest.raises(KeyConflictError, match="user"):
        await shop.ask(fence, pay, 7, User(2))


@scene
async def test_the_id_is_logged_only_as_a_slow_digest(shop, monkeypatch):
    monkeypatch.setattr("epochfence.calls.keys.equality.DigestKey.digest", lambda *_, **__: "0" * 32)
    fence = await shop.open(pay := build_pay([]))
    for order in (7, 8):
        await on_loop(fence, partial(pay, user=User(f"user-{order}")), {"order": order}, "a", str(order))

    logged = [found.decision.dispatch.arguments for found in shop.cluster.decisions() if found.decision.dispatch]
    assert [(b'"objects":"' + b"0" * 32 in body, b"user-" in body) for body in logged] == [(True, False)] * 2
