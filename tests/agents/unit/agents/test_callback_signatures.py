"""A callback that expects something else than it gets is refused, with its fix."""

import asyncio
import json
import re
from collections.abc import Mapping
from contextlib import suppress
from decimal import Decimal
from functools import partial, wraps
from typing import Annotated, Any, Literal, NewType, Protocol, TypedDict, TypeVar
from unittest.mock import Mock

import pytest

from epochfence.agents import Fence, NotDone, Undo, fenced
from epochfence.clients import CompensationRun
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster, run

seats = set()


def book(seat: int) -> None:
    """Book a seat."""
    seats.add(seat)


def release(seat: int) -> None:
    seats.discard(seat)


def annotated_as(annotation):
    def free(value: annotation):
        seats.discard(value)

    return free


class Booking(TypedDict):
    seat: int


class HasArguments(Protocol):
    args: dict


class Theatre:
    async def __call__(self, seat: int, *, notify=False):
        seats.discard(seat)


@pytest.mark.parametrize("option", ["undo", "lookup"])
@pytest.mark.parametrize(
    "function",
    [release, Theatre(), Theatre().__call__, partial(Theatre(), notify=True), fenced(undo=None, key=None)(release)],
)
def test_a_function_with_the_tools_signature_is_refused_with_its_fix(option, function):
    with pytest.raises(UsageError, match=rf'write {option}=lambda undo: \w+\(undo.args\["seat"\]\)'):
        fenced(**{"undo": None, "key": None, "settle": 0, option: function})(book)


@pytest.mark.parametrize(
    "annotation", [str, "int | None", list[int], Annotated[int, ""], Literal[1], NewType("Id", int), Booking, Decimal]
)
def test_an_annotation_that_rules_out_an_undo_is_refused_under_any_name(annotation):
    with pytest.raises(UsageError, match="gets an Undo"):
        fenced(undo=annotated_as(annotation))(book)


def test_the_lookup_of_a_frameworks_tool_is_checked_before_it_is_wrapped():
    from langchain_core.tools import tool

    with pytest.raises(UsageError, match="lookup= gets an Undo"):
        fenced(undo=None, key=None, lookup=release, settle=10)(tool(response_format="content_and_artifact")(book))


@pytest.mark.parametrize(
    "function",
    [
        *map(annotated_as, (Undo, "Undo", Undo | int, Any, object, HasArguments, TypeVar("T"), "NotImported")),
        lambda undo: release(undo.args["seat"]),
        Mock(),
        [].append,
    ],
)
def test_a_function_that_takes_an_undo_passes_in_silence(function, caplog):
    fenced(undo=function)(book)
    assert not caplog.text


@pytest.mark.parametrize(
    "function",
    [
        lambda seat: release(int(seat)),
        wraps(release)(lambda *given: release(*given)),
        *map(annotated_as, (CompensationRun, Theatre | None, dict[str, Any])),
    ],
)
def test_only_the_signature_decides(function):
    with pytest.raises(UsageError, match="write undo=lambda undo:"):
        fenced(undo=function)(book)


@pytest.mark.parametrize("annotation", [Undo, "OnlyForTypeCheckers"])
def test_an_undo_with_its_own_annotation_may_have_any_name(annotation):
    def free(seat: annotation): ...

    fenced(undo=free)(book)


ARGUMENT_OPTIONS = ["key", "resource", "before", "labels"]


@pytest.mark.parametrize("option", ARGUMENT_OPTIONS)
@pytest.mark.parametrize("function", [release, lambda seat: seat, annotated_as(str), annotated_as(Undo)])
def test_a_function_that_cannot_take_the_dict_of_arguments_is_refused(option, function):
    with pytest.raises(UsageError, match=rf"write {option}=lambda args: \w+\(args\["):
        fenced(**{"undo": repr, "resource": repr, option: function})(book)


@pytest.mark.parametrize("option", ARGUMENT_OPTIONS)
@pytest.mark.parametrize(
    "function", [lambda args: args["command"], *map(annotated_as, (dict[str, Any], Mapping, Booking, Any, object))]
)
def test_a_function_of_the_dict_is_accepted_beside_a_parameter_named_args(option, function):
    def execute(command: str, args: list[str]) -> None: ...

    fenced(**{"undo": repr, "resource": repr, option: function})(execute)


@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
def test_the_log_names_the_authors_line_of_a_failure_in_a_library(in_doubt, caplog):
    async def cancel(undo):
        json.loads("<html>")

    async def search(undo):
        json.loads("<html>")

    @fenced(undo=cancel, in_doubt=in_doubt, timeout=1, settle=1, deferred=True)
    async def order():
        json.loads("<html>")

    searched = fenced(undo=None, key=None, lookup=search, in_doubt=in_doubt, timeout=1, settle=1, name="searched")(
        order.__wrapped__
    )

    async def main():
        async with Fence.open([order, searched], connection=MemoryCluster().connect(), tenant=None) as fence:
            for step, tool in enumerate((order, searched)):
                with suppress(NotDone), fence.step("chat", step=step, tool_call_id="a"):
                    await tool()
            await asyncio.sleep(20)

    run(main())
    named = re.findall(r' at="test_callback_signatures.py:\d+ in (\w+)" raised_at="decoder.py', caplog.text)
    assert set(named) == {"order", "cancel", "search"}


def test_an_undo_with_several_of_the_tools_parameters_is_shown_the_fix():
    with pytest.raises(UsageError, match=r"undo=lambda undo: .*undo.uuid"):
        fenced(undo=lambda seat, row: None)
