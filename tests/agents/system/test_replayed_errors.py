"""A handler reads the same from a replayed error as from the one that the real library has raised."""

import asyncio
import json
import runpy
from functools import partial

import pytest

from epochfence.agents.tool_errors.restored_errors import deserialize_error
from epochfence.agents.tool_errors.stored_errors import serialize_error
from epochfence.agents.values import serialization, shapes
from epochfence.clients.bodies import as_bytes
from epochfence.clients.tool_errors import declaration, messages
from epochfence.clients.tool_errors.classification import is_refusal
from epochfence.clients.tool_errors.messages import withhold_message
from epochfence.clients.tool_errors.user_code import is_user_class
from epochfence.text import secret_masking
from tests.releases.earlier_version import unpack_commit
from tests.support.servers import planned_http, sdk_clients
from tests.support.servers.planned_http import answer, raised_by
from tests.support.servers.planned_http import serve as serve
from tests.support.servers.sdk_clients import TOKEN, grpc_service, rejection, slack


def plain(send):
    return lambda url: partial(send, f"{url}/?key={TOKEN}")


def stripe(url):
    import stripe

    client = stripe.StripeClient(TOKEN, base_addresses={"api": url})
    return lambda: client.raw_request("post", "/v1/customers")


def openai(url):
    import openai

    return openai.OpenAI(base_url=url, api_key=TOKEN).models.list


def dynamodb(url):
    import boto3

    return boto3.Session("dummy", TOKEN, region_name="us-east-1").client("dynamodb", endpoint_url=url)


OF_RESPONSE = "e.response.json()['error']['code'], e.response.headers['X-Request-Id'], e.request.method"
LIBRARIES = {
    # how to send, where the status is, and what else a handler reads
    "httpx": (plain(planned_http.by_httpx), "e.response.status_code", f"{OF_RESPONSE}, e.response.is_client_error"),
    "httpx2": (plain(planned_http.by_httpx2), "e.response.status_code", OF_RESPONSE),
    "requests": (plain(planned_http.by_requests), "e.response.status_code", f"{OF_RESPONSE}, e.response.reason"),
    "urllib": (plain(planned_http.by_urllib), "e.code", "e.reason, e.headers['x-request-id'], json.load(e)['code']"),
    "aiohttp": (plain(planned_http.by_aiohttp), "e.status", "e.message, e.headers.get('x-request-id')"),
    "twilio": (sdk_clients.twilio, "e.status", "e.code, e.msg"),
    "google": (sdk_clients.google, "e.resp.status", "e.reason, e.resp['status'], json.loads(e.content)['code']"),
    "github": (sdk_clients.github, "e.status", "e.data['message'], e.headers['x-request-id']"),
    "kubernetes": (sdk_clients.kubernetes, "e.status", "e.reason, json.loads(e.body)['message']"),
    "stripe": (stripe, "e.http_status", "e.code, e.error.type, e.user_message"),
    "openai": (openai, "e.status_code", f"{OF_RESPONSE}, e.code"),
    "slack": (slack, "e.response.status_code", "e.response['error'], e.response.data['code']"),
    "boto3": (
        lambda url: dynamodb(url).list_tables,
        "e.response['ResponseMetadata']['HTTPStatusCode']",
        "e.response['Error'], e.operation_name",
    ),
}
each_library = pytest.mark.parametrize(("sdk", "status", "fields"), LIBRARIES.values(), ids=LIBRARIES)


@pytest.fixture
def refused(serve, monkeypatch):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setattr("stripe.enable_telemetry", False)
    body = rejection(400, access_token=TOKEN)
    url = serve(answer(400, body, Set_Cookie=f"id={TOKEN}", X_Session=TOKEN, X_Request_Id="abc"))
    return lambda sdk: raised_by(sdk(url))


def read(expression, error):
    return eval(expression, {"e": error, "json": json})


def replayed(error, declared=is_refusal, *, hidden=TOKEN, **options):
    payload = as_bytes(serialize_error(error, (declared,), **options))
    again = deserialize_error(json.loads(payload), (declared,))
    assert isinstance(again, type(error))
    assert hidden not in f"{payload} {again} {again!r} {vars(again)}"
    return again


@each_library
def test_the_class_the_status_and_the_fields_stay_but_no_credential(refused, sdk, status, fields):
    error = refused(sdk)
    replays = [replayed(error), replayed(error, type(error))]
    wanted = (type(error), 400, read(fields, error))
    assert [(type(again), read(status, again), read(fields, again)) for again in replays] == [wanted] * 2


@each_library
def test_the_status_stays_where_no_text_may(refused, sdk, status, fields):
    error = refused(sdk)
    assert read(status, replayed(error, hidden="too_late", logs_messages=False)) == 400
    withhold_message(error, only_clients=True)
    assert read(status, replayed(error, hidden="the date")) == read(status, replayed(error)) == 400
    withhold_message(error)
    assert read(status, replayed(error, hidden="too_late")) == 400


def test_a_code_stays_beside_an_unlogged_client(refused):
    error = refused(stripe)
    withhold_message(error, only_clients=True)
    assert replayed(error).code == "too_late"


def test_an_error_in_a_response_with_status_200(serve):
    error = raised_by(slack(serve(answer(200, {"ok": False, "error": "channel_not_found"}))))
    assert not is_refusal(error)
    assert replayed(error, type(error)).response["error"] == "channel_not_found"


def test_the_classes_that_boto3_creates_for_each_session(serve, refused):
    url = serve(answer(400, {"__type": "ResourceNotFoundException"}))
    errors = [raised_by(dynamodb(url).list_tables) for _ in range(2)]
    assert all(replayed(error).operation_name == "ListTables" for error in errors)
    not_created = serialize_error(errors[0], (is_refusal,)) | {"class": "NotCreatedYet"}
    assert type(deserialize_error(not_created, (is_refusal,))).__name__ == "ClientError"


def test_both_clients_of_grpc():
    import grpc

    async def send_async(address):
        async with grpc.aio.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
            await channel.unary_unary("/shop/Write")(b"")

    with grpc_service(lambda _: ("INVALID_ARGUMENT", "too late")) as (send, address):
        for error in (raised_by(send), raised_by(asyncio.run, send_async(address))):
            again = replayed(error)
            assert (type(again), again.code(), again.details()) == (type(error), error.code(), "too late")


def test_sqlalchemy_keeps_the_error_of_its_driver():
    from sqlalchemy import NullPool, create_engine

    with create_engine("sqlite://", poolclass=NullPool).begin() as connection:
        connection.exec_driver_sql("CREATE TABLE seats (seat int PRIMARY KEY)")
        error = raised_by(connection.exec_driver_sql, "INSERT INTO seats VALUES (1), (1)")
    assert replayed(error).orig.sqlite_errorname == "SQLITE_CONSTRAINT_PRIMARYKEY"


def test_version_0_5_0_and_this_one_read_each_others_errors(refused, tmp_path, monkeypatch):
    # The released module runs against today's package, so it needs the names that it imports.
    for module, old_name, value in (
        (declaration, "is_users_class", is_user_class),
        (declaration, "ErrorTest", declaration.ErrorMatcher),
        (messages, "message_of", messages.safe_str),
        (messages, "reason_of", messages.format_refusal_reason),
        (secret_masking, "without_credentials", secret_masking.mask_credentials),
        (serialization, "needs_annotation", shapes.needs_annotation),
        (serialization, "packed", serialization.pack_value),
        (serialization, "unpacked", serialization.unpack_value),
    ):
        monkeypatch.setattr(module, old_name, value, raising=False)
    released = runpy.run_path(unpack_commit("5ed45c3", tmp_path) / "epochfence/agents/values/stored_errors.py")
    for name, (sdk, _, _) in LIBRARIES.items():
        error = refused(sdk)
        declared = (type(error),)
        old = json.loads(as_bytes(released["stored_error"](error, declared)))
        new = json.loads(as_bytes(serialize_error(error, declared)))
        assert isinstance(deserialize_error(old, declared), declared), name
        of_old, of_new = (released["rebuilt_error"](stored, declared) for stored in (old, new))
        assert type(of_new) is type(of_old), name
        assert dir(of_new) == dir(of_old), name
