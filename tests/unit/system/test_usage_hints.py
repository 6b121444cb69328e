import asyncio
import inspect
from collections.abc import Mapping

import pytest

from epochfence.system.usage_hints import explain_arguments


@explain_arguments("book(SEAT, prices)")
def book(seat: str, prices: Mapping[str, int] | None = None, discount: float = 0):
    return prices.get(seat.upper()) - discount


@explain_arguments("book_later(SEAT)")
async def book_later(seat: "str"):
    return seat.upper()


def test_the_error_gets_a_note_with_the_wrong_argument_but_not_its_value():
    with pytest.raises(AttributeError) as raised:
        book("a1", ["secret"])
    assert raised.value.__notes__ == ["book(): prices must be Mapping or None, not list. Write book(SEAT, prices)"]


def test_an_error_with_correct_arguments_gets_no_note():
    with pytest.raises(TypeError) as raised:
        book("a1", {}, discount=1)
    assert not hasattr(raised.value, "__notes__")


def test_a_coroutine_function_remains_one_and_is_explained():
    assert inspect.iscoroutinefunction(book_later)
    with pytest.raises(AttributeError, match="seat must be str, not the class int"):
        asyncio.run(book_later(int))
    with pytest.raises(TypeError, match="Did you mean 'seat'"):
        asyncio.run(book_later(saet="a1"))
