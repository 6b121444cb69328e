"""Whose word `no_effect` is, what its warnings advise, and what a replay keeps of the author's exception."""

import json
import sys
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum
from http import HTTPStatus
from importlib import import_module

import httpx
import pytest
from starlette.exceptions import HTTPException
from starlette.responses import JSONResponse

from epochfence.agents.tool_errors.restored_errors import deserialize_error
from epochfence.agents.tool_errors.stored_errors import format_error_for_model, serialize_error
from epochfence.clients.bodies import as_bytes
from epochfence.clients.tool_errors.classification import AttemptVerdict, classify_attempt, is_refusal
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


def build_sdk_error(**fields):
    """An error of an installed package that the table does not list."""
    error = type("SdkError", (Exception,), {"__module__": "starlette"})()
    vars(error).update(fields)
    return error


def is_believed(error):
    return NoEffectDeclaration("tool", (type(error),)).covers(error)


def test_a_deliberate_exception_is_believed_whatever_its_cause():
    from pydantic_ai import ModelRetry

    for error in (ModelRetry("ask the user"), HTTPException(503), ApiError(503)):
        assert is_believed(on_purpose(error, timeout_of("POST")))
    refusal = raised_by(raise_status, 404, "no such name")
    assert (
        format_error_for_model(on_purpose(ModelRetry("ask the user"), refusal))
        == "ask the user (HTTP 404: no such name)"
    )


@pytest.mark.parametrize("declared", [ValueError, Exception])
@pytest.mark.parametrize("raised", [ValueError, type("OrderError", (ValueError,), {})])
def test_a_built_in_class_covers_no_lost_request(declared, raised):
    covers = NoEffectDeclaration("tool", (declared,)).covers
    for lost in (timeout_of("GET"), timeout_of("POST"), ConnectionResetError(), ApiError(504)):
        assert not covers(on_purpose(raised(), lost))
    for harmless in (None, KeyError(), ApiError(422), on_purpose(httpx.ConnectTimeout(""), TimeoutError())):
        assert covers(on_purpose(raised(), harmless))


@pytest.mark.parametrize(("field", "form"), [("response_code", int), ("code", HTTPStatus), ("status", str)])
def test_an_sdks_class_covers_no_5xx(field, form):
    assert not is_believed(build_sdk_error(**{field: form(502)}))
    assert is_believed(build_sdk_error(**{field: form(400)})) == (field == "response_code")
    assert is_refusal(build_sdk_error(**{field: form(413)})) == (field == "response_code")


def test_an_sdks_class_without_a_status_needs_a_predicate(caplog):
    unreadable = build_sdk_error()
    for error in (build_sdk_error(status=400), on_purpose(build_sdk_error()), raised_by(int, ""), ApiError(None)):
        assert is_believed(error)
    assert NoEffectDeclaration("tool", (lambda error: True,)).covers(unreadable)
    for declared in (type(unreadable), Exception):
        assert not NoEffectDeclaration("tool", (declared,)).covers(unreadable)
    NoEffectDeclaration("tool", (type(unreadable),)).suggest_declaration(unreadable)
    assert "status cannot be read" in caplog.text


@pytest.mark.parametrize(
    "members",
    [
        {"status_code": 400},
        {"status": HTTPStatus.BAD_REQUEST},
        {"http_status": property(lambda self: 422)},
        {"__init__": lambda self, status=400: ApiError.__init__(self, status)},
        {"__init__": lambda self, *, status=400: ApiError.__init__(self, status)},
        {"__init__": lambda self: ApiError.__init__(self, 400)},
        {"__init__": lambda self: ApiError.__init__(self, HTTPStatus.BAD_REQUEST)},
        {"__init__": lambda self, text="": ApiError.__init__(self, 413 if len(text) > 200 else 400)},
        {"status_code": 400, "response": httpx.Response(200)},
        {"status_code": 400, "response": JSONResponse({}, status_code=400)},
    ],
)
def test_a_status_without_the_backends_response_is_no_refusal(members):
    base = type("AppError", (Exception,), members)
    assert not is_refusal(base())
    assert not is_refusal(type("SeatError", (base,), {})())
    assert is_refusal(on_purpose(base(), raised_by(raise_status, 422)))


def test_a_hand_written_client_keeps_its_refusals():
    class ClientError(Exception):
        status_code = 500

        def __init__(self, response):
            self.status_code, self.response = response.status_code, response

    class BadRequestError(Exception):
        status_code = 400

        def __init__(self, response):
            self.response = response

    for error in (ClientError(httpx.Response(400)), BadRequestError(httpx.Response(400))):
        assert is_refusal(error)
        assert classify_attempt(error, is_declared_no_effect=False) is AttemptVerdict.IN_DOUBT
        assert (
            classify_attempt(error, is_declared_no_effect=True, earlier_in_doubt=True, trusts_own_status=True)
            is AttemptVerdict.REFUSED
        )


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
        "def declare(): fenced(undo=None, key=None, no_effect=CourierError)\n"
    )
    monkeypatch.syspath_prepend(root)
    module = import_module(name)
    request.addfinalizer(lambda: sys.modules.pop(name))
    assert is_believed(on_purpose(module.CourierError())) == (folder == "source")
    module.declare()
    assert is_believed(module.CourierError())


def test_the_status_of_the_authors_own_error_counts_only_without_a_known_cause():
    answered = ApiError(400)
    answered.response = httpx.Response(400)
    assert is_refusal(answered)
    assert not is_refusal(HTTPException(400))
    assert not is_refusal(on_purpose(answered, TimeoutError()))
    assert is_refusal(on_purpose(ApiError(502), raised_by(raise_status, 404)))


@pytest.mark.parametrize(
    ("declared", "error", "advice"),
    [
        ((), raised_by(raise_status, 422), "only write is its last request, add no_effect=is_refusal"),
        (
            (),
            ApiError(422),
            "self.response = response. If the tool's only write is its last request, add no_effect=is_refusal",
        ),
        ((), build_sdk_error(status=422, method="GET"), "cannot have written yet"),
        ((is_refusal,), ApiError(404), "If its retries are off"),
        ((is_refusal,), RuntimeError(), "cannot have written yet"),
        ((is_refusal, httpx.HTTPError), timeout_of("POST"), "cannot have written yet"),
    ],
)
def test_each_advice_has_its_condition(declared, error, advice, caplog):
    NoEffectDeclaration("tool", declared).suggest_declaration(error)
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
    return deserialize_error(json.loads(as_bytes(serialize_error(error, declared))), declared)


def test_a_replay_keeps_enums_dataclasses_and_slots():
    error = DeclinedError(Why.FUNDS, [Offer(Decimal("1.50"))], "https://example.com/pay?order=7")
    assert replayed(error) == error
    again = replayed(on_purpose(HTTPException(status_code=500, detail="closed")))
    assert (again.status_code, again.detail) == (500, "closed")


def test_beside_a_client_a_built_in_exception_keeps_its_words():
    error = on_purpose(ValueError("seat 12: sold_out, says sk-81zq"))
    withhold_message(error, only_clients=True)
    assert str(replayed(error)) == "seat 12: sold_out, says ***"


def test_a_replay_tells_namesakes_apart_by_their_modules():
    base = type("ShopError", (Exception,), {})
    no_customer, no_stock = (type("NotFound", (base,), {"__module__": module}) for module in ("customers", "stock"))
    for declared in ((base,), (no_customer, no_stock), (no_customer, lambda error: True)):
        for raised in (no_customer, no_stock):
            assert type(deserialize_error(serialize_error(raised(), declared), declared)) is raised

    moved = {"module": "before_a_deploy"}
    assert type(deserialize_error(serialize_error(no_stock(), (base,)) | moved, (base,))) is base
    unique = type("SoldOut", (base,), {})
    assert type(deserialize_error(serialize_error(unique(), (base,)) | moved, (base,))) is unique


@pytest.mark.parametrize("body", [b"<h1>Bad Gateway</h1>", b"", b"\xff\xfe\xfd"])
def test_a_declared_value_error_covers_bad_json_in_an_argument_but_not_in_a_response(body):
    declared = NoEffectDeclaration("book", (ValueError,))
    for parse, is_covered in ((lambda: json.loads(body), True), (httpx.Response(502, content=body).json, False)):
        with pytest.raises((json.JSONDecodeError, UnicodeDecodeError)) as raised:
            parse()
        assert declared.covers(raised.value) == is_covered
