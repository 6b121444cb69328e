"""An error says the same where it was raised and in the process that it is told to."""

import copy
import pickle
import pkgutil
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from importlib import import_module
from multiprocessing import get_context

import pytest

import epochfence
from epochfence.clients import (
    CallRefusedError,
    Compensating,
    FencedOffError,
    FenceToken,
    NoEffect,
    NotCompensated,
    Permit,
    ToolRun,
)
from epochfence.clients.connections.interface import ConnectionClosedError
from epochfence.clients.function_runner import NoBodyError
from epochfence.errors import EpochfenceError
from epochfence.protocol.vocabulary import Reason


def _is_an_error_of(module: str, value: object) -> bool:
    is_error = isinstance(value, type) and issubclass(value, Exception)
    return is_error and value.__module__ == module and not value.__name__.startswith("_")


def every_error() -> Iterator[type[Exception]]:
    """Every public exception that this package defines."""
    for module in pkgutil.walk_packages(epochfence.__path__, "epochfence."):
        needs_adk = "google_adk" in module.name.split(".")
        if module.name == "epochfence.__main__" or needs_adk:  # ADK has an environment of its own
            continue
        for value in vars(import_module(module.name)).values():
            if _is_an_error_of(module.name, value):
                yield value


@pytest.mark.parametrize(
    "kind", sorted(set(every_error()), key=str), ids=lambda kind: f"{kind.__module__}.{kind.__name__}"
)
def test_every_error_can_be_pickled(kind: type[Exception]) -> None:
    error = kind.__new__(kind, "the text")
    error.__dict__["found"] = 12
    for other in (pickle.loads(pickle.dumps(error)), copy.copy(error)):
        assert type(other) is kind
        assert other.args == error.args
        assert vars(other) == vars(error)


@pytest.mark.parametrize(
    "error",
    [
        CallRefusedError("7", Reason.OVERSIZED, "store them elsewhere"),
        FencedOffError("7", FenceToken(12, 1), FenceToken(12, 2)),
        ConnectionClosedError(),
        NoBodyError(object()),
        NoEffect("sold out"),
        NotCompensated("the shop is closed"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_it_keeps_its_text_and_what_it_found(error: Exception) -> None:
    other = pickle.loads(pickle.dumps(error))
    assert (type(other), str(other), vars(other)) == (type(error), str(error), vars(error))


# Text, because a function would make the new process import this module, and so every agent framework.
REFUSES = "from epochfence.clients import CallRefusedError; raise CallRefusedError('7', reason, 'store them elsewhere')"


def test_a_process_pool_goes_on_after_a_refusal() -> None:
    with ProcessPoolExecutor(1, mp_context=get_context("spawn")) as pool:
        with pytest.raises(CallRefusedError, match="store them elsewhere") as raised:
            pool.submit(exec, REFUSES, {"reason": Reason.OVERSIZED}).result(60)
        assert raised.value.reason is Reason.OVERSIZED
        assert pool.submit(len, "ok").result(60) == 2


def test_permits_outcomes_and_runs_can_be_pickled() -> None:
    token = FenceToken(12, 1)
    told = [
        Permit("7", 12, 1, "key", 1_000, 5.0, "run", True),
        Compensating("7", 12, 2),
        ToolRun("7", "book", b"seat 12", token, "key", "run", 5.0, 1),
    ]
    assert pickle.loads(pickle.dumps(told)) == told


def test_an_error_of_a_users_own_kind_can_be_pickled_too() -> None:
    error = SeatError(7, "sold out")
    other = pickle.loads(pickle.dumps(error))
    assert (str(other), other.seat) == ("seat 7: sold out", 7)


class SeatError(EpochfenceError):
    def __init__(self, seat: int, why: str) -> None:
        super().__init__(f"seat {seat}: {why}")
        self.seat = seat
