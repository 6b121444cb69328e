"""What a program may give for arguments and answers, and that it becomes the same bytes each time."""

import json
import math
import os
import subprocess
import sys
from collections import OrderedDict, UserDict
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from functools import partial, wraps
from pathlib import Path
from typing import Any, Protocol
from uuid import UUID

import pytest
from pydantic import BaseModel, RootModel

from epochfence.clients.bodies import NoBodyError, as_bytes, as_payload, require_serializable_return
from epochfence.errors import UsageError


class Seat(BaseModel):
    row: int
    tags: set[str] = set()


@dataclass
class Booking:
    seats: list[Seat]
    names: frozenset[str] = frozenset()
    by: dict[str, Any] = field(default_factory=dict)


class Colour(Enum):
    RED = "red"


class Socket:
    """Has no JSON."""


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (None, b""),
        ("", b""),
        ("seat 12", b"seat 12"),
        ("Zoë", "Zoë".encode()),
        (b"\xff\x00", b"\xff\x00"),
        (bytearray(b"\xff"), b"\xff"),
        (12, b"12"),
        (12.5, b"12.5"),
        (True, b"true"),
        ([], b"[]"),
        ((1, "a", None), b'[1,"a",null]'),
        ({"b": 1, "a": {"d": 1, "c": "Zoë"}}, '{"a":{"c":"Zoë","d":1},"b":1}'.encode()),
        (OrderedDict(b=1, a=2), b'{"a":2,"b":1}'),
        (UserDict(b=1, a=2), b'{"a":2,"b":1}'),
        ({10: "a", 9: "b"}, b'{"10":"a","9":"b"}'),
        (2**63 + 1, b"9223372036854775809"),
        ({"at": datetime(2026, 12, 18, 9, 30, tzinfo=UTC)}, b'{"at":"2026-12-18T09:30:00Z"}'),
        ([date(2026, 12, 18), Decimal("1.10"), Path("a/b"), Colour.RED], b'["2026-12-18","1.10","a/b","red"]'),
        ({"id": UUID(int=1)}, b'{"id":"00000000-0000-0000-0000-000000000001"}'),
        (Seat(row=3, tags={"window", "quiet", "aisle"}), b'{"row":3,"tags":["aisle","quiet","window"]}'),
        (Booking([Seat(row=3)], frozenset({"b", "a"})), b'{"by":{},"names":["a","b"],"seats":[{"row":3,"tags":[]}]}'),
    ],
)
def test_a_body_becomes_bytes(body: Any, expected: bytes) -> None:
    said = as_bytes(body)
    assert said == expected
    if not isinstance(body, bytes | bytearray | str | None):
        assert as_bytes(json.loads(said)) == said, "who resumes has read it back from JSON"


def test_no_payload_is_not_an_empty_one() -> None:
    assert (as_payload(None), as_payload(""), as_payload({})) == (None, b"", b"{}")


def test_a_set_has_the_same_order_in_each_process() -> None:
    program = """
from dataclasses import dataclass
from pydantic import BaseModel
from epochfence.clients.bodies import as_bytes
class Seat(BaseModel):
    tags: set[str]
    groups: dict[str, list[frozenset[str]]] = {}
words = {"window", "quiet", "aisle", "table", "power"}
print(as_bytes([words, Seat(tags=words, groups={"a": [frozenset(words)]})]).decode())
"""
    said = {
        subprocess.run(
            [sys.executable, "-c", program],
            env={**os.environ, "PYTHONHASHSEED": str(seed)},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for seed in (1, 2, 3)
    }
    assert len(said) == 1


def circle() -> list[Any]:
    found: list[Any] = []
    found.append(found)
    return found


def tower() -> list[Any]:
    found: list[Any] = []
    for _ in range(100_000):
        found = [found]
    return found


@pytest.mark.parametrize(
    ("body", "why"),
    [
        (Socket(), "not Socket"),
        ({"to": [Socket()]}, "not dict: Socket in it has no JSON"),
        (Seat, "not ModelMetaclass"),
        ({"a": b"\xff"}, "not dict: bytes in it has no JSON"),
        ("\ud800", "not str: it contains half of a surrogate pair"),
        ({"a": "\ud800"}, "not dict: it contains half of a surrogate pair"),
        ({"a": math.nan}, "not dict: .* a number such as NaN"),
        ({1: "a", "1": "b"}, "not dict: .* a name twice"),
        (circle(), "not list: it contains itself"),
        (tower(), "not list: it is nested too deep"),
    ],
    ids=["object", "inner", "class", "bytes", "surrogate", "inner surrogate", "nan", "twice", "circle", "tower"],
)
def test_the_error_for_a_value_without_bytes_names_its_type(body: Any, why: str) -> None:
    with pytest.raises(NoBodyError, match=why):
        as_bytes(body)


# ---- functions -------------------------------------------------------------------------------------------------------


class Answers(Protocol):
    """What implements it may have JSON."""


def socket(run: Any) -> Socket: ...
async def socket_or_none(run: Any) -> Socket | None: ...
def soon_a_socket(run: Any) -> Awaitable[Socket]: ...
def numbers(run: Any) -> Iterator[int]:
    yield 1


async def later_numbers(run: Any) -> Any:
    yield 1


class Tool:
    def __call__(self, run: Any) -> Socket: ...


@pytest.mark.parametrize(
    ("function", "why"),
    [
        (socket, "returns Socket, which has no JSON"),
        (socket_or_none, "returns .*Socket.*, which has no JSON"),
        (soon_a_socket, "which has no JSON"),
        (partial(socket), "which has no JSON"),
        (Tool(), "which has no JSON"),
        (numbers, "generator function"),
        (later_numbers, "generator function"),
    ],
)
def test_a_function_whose_answer_could_never_be_sent_is_refused(function: Callable[..., Any], why: str) -> None:
    with pytest.raises(UsageError, match=f"the tool .*{why}"):
        require_serializable_return(function, "the tool")


def seats(run: Any) -> dict[str, Seat] | None: ...
def booking(run: Any) -> Booking: ...
def undeclared(run): ...  # type: ignore[no-untyped-def]
def answers(run: Any) -> Answers: ...
def unknown(run: Any) -> "NotThere": ...  # type: ignore[name-defined]  # noqa: F821


@wraps(socket)
def encodes(run: Any) -> bytes:
    return b""


@pytest.mark.parametrize("function", [seats, booking, undeclared, answers, unknown, encodes, len, lambda run: b""])
def test_a_function_that_may_have_an_answer_is_not(function: Callable[..., Any]) -> None:
    require_serializable_return(function, "the tool")


def test_the_set_of_a_root_model_has_the_same_order_in_each_process() -> None:
    letters = "abcdefghijkl"
    assert as_bytes(RootModel[set[str]](set(letters))) == as_bytes(list(letters))


def test_a_set_under_a_key_that_is_no_text_has_the_same_order_in_each_process() -> None:
    letters = "abcdefghijkl"
    assert as_bytes(RootModel[dict[int, set[str]]]({1: set(letters)})) == as_bytes({1: list(letters)})


def test_a_function_is_checked_again_when_the_type_of_its_answer_exists(monkeypatch: pytest.MonkeyPatch) -> None:
    def early(run: Any) -> "Later": ...  # type: ignore[name-defined]  # noqa: F821

    require_serializable_return(early, "the tool")
    monkeypatch.setitem(globals(), "Later", Socket)
    with pytest.raises(UsageError, match="returns Socket"):
        require_serializable_return(early, "the tool")


def test_an_unknown_type_of_a_parameter_does_not_hide_the_answer() -> None:
    def tool(run: "NotThere") -> "Socket": ...  # type: ignore[name-defined]  # noqa: F821

    with pytest.raises(UsageError, match="returns Socket"):
        require_serializable_return(tool, "the tool")
