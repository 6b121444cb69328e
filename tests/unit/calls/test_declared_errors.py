"""Whose word `no_effect` is, what its warnings advise, and what a replay keeps of the author's exception."""

import json
import sys
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum
from importlib import import_module

import httpx
import pytest
from starlette.exceptions import HTTPException

from epochfence.agents.values.stored_errors import rebuilt_error, stored_error, text_for_model
from epochfence.clients.bodies import as_bytes
from epochfence.clients.tool_errors.classification import is_refusal
from epochfence.clients.tool_errors.declaration import NoEffectDeclaration
from epochfence.clients.tool_errors.messages import withhold_message
from tests.support.logs.http_errors import raise_status
from tests.support.servers.planned_http import raised_by


class ApiError(Exception):
    def __init__(self, status, method="POST"):
        self.status, self.method = status, method


def on_purpose(error, cause=None):
    try:
        raise error from cause
    except type(error):
        return error


def timeout_of(method):
    return httpx.ReadTimeout("", request=httpx.Request(method, "http://127.0.0.1"))


def is_believed(error):
    return NoEffectDeclaration("tool", (type(error),)).covers(error)


def test_a_deliberate_exception_is_believed_whatever_its_cause():
    from pydantic_ai import ModelRetry

    for error in (ModelRetry("ask the user"), HTTPException(503), ApiError(503), ValueError()):
        assert is_believed(on_purpose(error, timeout_of("GET")))
        assert is_believed(on_purpose(error, timeout_of("POST"))) == (type(error) is not ValueError)
    refusal = raised_by(raise_status, 404, "no such name")
    assert text_for_model(on_purpose(ModelRetry("ask the user"), refusal)) == "ask the user (HTTP 404: no such name)"


def test_an_accident_while_a_lost_request_is_handled_is_not_deliberate():
    def parse_after(error):
        try:
            raise error
        except OSError:
            int("")

    assert not is_believed(raised_by(parse_after, TimeoutError()))
    assert is_believed(raised_by(parse_after, ConnectionRefusedError()))


@pytest.mark.parametrize("folder", ["site-packages", "target", "source"])
def test_an_installed_package_is_a_library_unless_it_declares_the_option(folder, tmp_path, monkeypatch, request):
    name = f"courier_in_{folder[:4]}"
    root = tmp_path / folder
    (root / "courier-1.dist-info").mkdir(parents=True)
    (root / "courier-1.dist-info/RECORD").write_text(f"{name}.py,,\n" if folder == "target" else "")
    (root / f"{name}.py").write_text(
        "from epochfence.agents import fenced\n"
        "class CourierError(Exception): status_code = 503\n"
        "def declare(): fenced(undo=None, no_effect=CourierError)\n"
    )
    monkeypatch.syspath_prepend(root)
    module = import_module(name)
    request.addfinalizer(lambda: sys.modules.pop(name))
    assert is_believed(on_purpose(module.CourierError())) == (folder == "source")
    module.declare()
    assert is_believed(module.CourierError())


def test_the_status_of_the_authors_own_error_counts_only_without_a_known_cause():
    assert is_refusal(ApiError(400))
    assert not is_refusal(HTTPException(400))
    assert not is_refusal(on_purpose(ApiError(400), TimeoutError()))
    assert is_refusal(on_purpose(ApiError(502), raised_by(raise_status, 404)))


@pytest.mark.parametrize(
    ("declared", "error", "advice"),
    [
        ((), ApiError(422), "only write is its last request, add no_effect=is_refusal"),
        ((), ApiError(422, "GET"), "cannot have written yet"),
        ((is_refusal,), ApiError(404), "If its retries are off"),
        ((is_refusal,), RuntimeError(), "cannot have written yet"),
        ((is_refusal, httpx.HTTPError), timeout_of("POST"), "cannot have written yet"),
    ],
)
def test_each_advice_has_its_condition(declared, error, advice, caplog):
    NoEffectDeclaration("tool", declared).advise_on(error)
    assert advice in caplog.text
    assert ("no_effect=is_refusal" in caplog.text) == ("no_effect=is_refusal" in advice)


class Why(Enum):
    FUNDS = "funds"


@dataclass
class Offer:
    price: Decimal


@dataclass(slots=True)
class DeclinedError(Exception):
    why: Why
    offers: list[Offer]
    link: str


def replayed(error):
    declared = (type(error),)
    return rebuilt_error(json.loads(as_bytes(stored_error(error, declared))), declared)


def test_a_replay_keeps_enums_dataclasses_and_slots():
    error = DeclinedError(Why.FUNDS, [Offer(Decimal("1.50"))], "https://example.com/pay?order=7")
    assert replayed(error) == error
    again = replayed(on_purpose(HTTPException(status_code=500, detail="closed")))
    assert (again.status_code, again.detail) == (500, "closed")


def test_beside_a_client_a_built_in_exception_keeps_its_words():
    error = on_purpose(ValueError("seat 12: sold_out, says sk-81zq"))
    withhold_message(error, only_clients=True)
    assert str(replayed(error)) == "seat 12: sold_out, says ***"
