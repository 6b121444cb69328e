"""Draws a Pydantic model from a seed, with one request for it and another that differs in one field."""

import random
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, NamedTuple
from uuid import UUID, uuid4

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    Field,
    PlainSerializer,
    RootModel,
    SecretBytes,
    SecretStr,
    create_model,
)

HIDDEN = "hush-"
"""Begins each value that must not reach the log."""


class Size(Enum):
    SMALL = "s"
    LARGE = "l"


class Seats(RootModel[list[int]]):
    pass


class Card(BaseModel):
    number: SecretStr


class Stamped(BaseModel):
    text: str
    reference: str = ""


@dataclass
class Line:
    text: str
    id: UUID = field(default_factory=uuid4)


def _stamp(data):
    if isinstance(data, dict):
        data.setdefault("reference", uuid4().hex)
    return data


class Kind(NamedTuple):
    annotation: Any
    first: Any = None
    """None if the model omits the field."""
    other: Any = None
    options: dict[str, Any] = {}  # noqa: RUF012


KINDS = {
    "text": Kind(str, "tea", "coffee"),
    "default": Kind(int, None, 2, {"default": 1}),
    "aliased": Kind(int, 1, 2, {"alias": "Other"}),
    "tags": Kind(set[str], list("abcdef"), list("abcdeg")),
    "amount": Kind(Decimal, "10.50", "9000"),
    "size": Kind(Size, "s", "l"),
    "when": Kind(datetime, "2030-01-01T10:00:00+00:00", "2030-01-01T11:00:00+00:00"),
    "seats": Kind(Seats, [1, 2], [2, 1]),
    "lowered": Kind(Annotated[str, AfterValidator(str.lower)], "Ada", "Bob"),
    "cents": Kind(Annotated[int, AfterValidator(lambda dollars: dollars * 100)], 1, 100),
    "masked": Kind(Annotated[str, PlainSerializer(lambda _: "xxx")], "one", "two"),
    "id": Kind(UUID, options={"default_factory": uuid4}),
    "created": Kind(datetime, options={"default_factory": datetime.now}),
    "line": Kind(Line, {"text": "a"}, {"text": "b"}),
    "stamped": Kind(Annotated[Stamped, BeforeValidator(_stamp)], {"text": "a"}, {"text": "b"}),
    "nonce": Kind(SecretStr, options={"default_factory": lambda: SecretStr(HIDDEN + uuid4().hex)}),
    "trace": Kind(str, options={"default_factory": lambda: HIDDEN + uuid4().hex, "exclude": True}),
    "password": Kind(SecretStr, "hush-1", "hush-2"),
    "blob": Kind(SecretBytes, "hush-3", "hush-4"),
    "cards": Kind(list[Card], [{"number": "hush-5"}], [{"number": "hush-6"}]),
    "codes": Kind(frozenset[SecretStr], ["hush-a", "hush-b", "hush-c"], ["hush-a", "hush-b", "hush-d"]),
    "pin": Kind(str, "hush-7", "hush-8", {"exclude": True}),
}


class Drawn(NamedTuple):
    model: type[BaseModel]
    first: dict[str, Any]
    other: dict[str, Any]


def draw(seed: int) -> Drawn:
    """The requests differ in one field, which consecutive seeds take from each kind in turn."""
    chance = random.Random(f"requests {seed}")
    settable = [name for name, kind in KINDS.items() if kind.other is not None]
    differing = settable[seed % len(settable)]
    names = dict.fromkeys([differing, *chance.sample(list(KINDS), chance.randrange(5))])
    fields = {name: (KINDS[name].annotation, Field(**KINDS[name].options)) for name in names}
    model = globals()[f"Order{seed}"] = create_model(f"Order{seed}", __module__=__name__, **fields)
    first = {KINDS[name].options.get("alias", name): KINDS[name].first for name in names if KINDS[name].first}
    return Drawn(model, first, first | {KINDS[differing].options.get("alias", differing): KINDS[differing].other})
