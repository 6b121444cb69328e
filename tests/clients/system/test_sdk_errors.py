"""Each row of the table of errors, with an error that the real library has raised against a server on loopback."""

import asyncio
import smtplib
import socket
import sqlite3
import urllib.request
from contextlib import closing
from pkgutil import resolve_name

import httpx
import pytest
import requests

from epochfence.agents.tool_errors.stored_errors import serialize_error
from epochfence.clients.tool_errors import table
from epochfence.clients.tool_errors.classification import classify, is_refusal
from epochfence.clients.tool_errors.messages import format_refusal_reason
from epochfence.clients.tool_errors.table import LOST, REFUSED, TRANSIENT, UNKNOWN
from tests.support.logs.http_errors import raise_status
from tests.support.servers import postgres as postgres_server
from tests.support.servers.planned_http import (
    answer,
    by_aiohttp,
    by_httpx,
    by_httpx2,
    by_requests,
    by_urllib,
    kind_of,
    raised_by,
)
from tests.support.servers.planned_http import serve as serve


@pytest.fixture
def closed_port(serve):
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


@pytest.fixture
def full_port(serve):
    """Its queue of connections is full, so a further connect times out."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server, socket.create_connection(server.getsockname()):
        yield server.getsockname()[1]


each_client = pytest.mark.parametrize("send", [by_httpx, by_httpx2, by_requests, by_urllib, by_aiohttp])


@each_client
def test_a_status_has_its_kind(serve, send):
    wanted = {400: REFUSED, 401: REFUSED, 404: REFUSED, 409: REFUSED, 422: REFUSED, 429: TRANSIENT}
    wanted |= dict.fromkeys((408, 500, 502, 503, 504), LOST)
    assert {status: kind_of(send, serve(answer(status))) for status in wanted} == wanted
    assert kind_of(send, serve(answer(409, Retry_After=1))) is LOST
    limited = classify(raised_by(send, serve(answer(403, retry_after=6))))
    assert (limited.kind, limited.retry_after_ms(0)) == (TRANSIENT, 6000)


@each_client
def test_a_request_without_an_answer_is_lost(serve, send):
    assert kind_of(send, serve("cut")) is LOST
    assert kind_of(send, serve("garbage")) is LOST
    assert kind_of(send, serve("hang"), timeout=0.2) is LOST


@each_client
def test_a_failure_to_connect_is_transient(send, closed_port, full_port, monkeypatch):
    assert kind_of(send, f"http://127.0.0.1:{closed_port}") is TRANSIENT
    timed_out = kind_of(send, f"http://127.0.0.1:{full_port}", connect_timeout=0.1)
    assert timed_out is (LOST if send is by_urllib else TRANSIENT)
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, *_, **__: resolve(host, 1, flags=socket.AI_NUMERICHOST))
    assert kind_of(send, f"http://localhost:{closed_port}") is TRANSIENT


@pytest.mark.parametrize("send", [by_httpx, by_requests])
@pytest.mark.parametrize("url", ["/orders", "gopher://127.0.0.1", "http://127.0.0.1:port"])
def test_a_wrong_address_is_refused(send, url):
    assert kind_of(send, url) is REFUSED


@pytest.mark.parametrize("send", [by_httpx, by_requests, by_urllib])
def test_the_reason_has_the_body_and_leaves_it_to_the_caller(serve, send):
    error = raised_by(send, serve(answer(422)))
    assert (
        serialize_error(error, (is_refusal,))["message"]
        == format_refusal_reason(error)
        == 'HTTP 422: "the date is in the past"'
    )
    assert b"the date" in (error.read() if send is by_urllib else error.response.content)


@pytest.mark.parametrize("send", [by_httpx, by_requests, by_aiohttp])
def test_a_refusal_after_see_other_may_follow_a_write(serve, send):
    assert kind_of(send, serve(answer(303, Location="/orders/1"), answer(404))) is LOST
    assert kind_of(send, serve(answer(307, Location="/v2"), answer(404))) is REFUSED


@each_client
def test_a_failure_to_follow_see_other_may_follow_a_write(serve, closed_port, send):
    assert kind_of(send, serve(answer(303, Location=f"http://127.0.0.1:{closed_port}/orders/1"))) is LOST
    assert kind_of(send, serve(answer(302, Location="/orders/1"), answer(404))) is LOST


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
def test_aiohttp_may_have_resent_a_put_or_a_delete(serve, closed_port, method):
    assert kind_of(by_aiohttp, f"http://127.0.0.1:{closed_port}", method=method) is TRANSIENT
    assert kind_of(by_aiohttp, serve("cut", answer(422)), method=method) is LOST
    assert kind_of(by_aiohttp, serve("crash"), method=method) is LOST


def test_a_retry_library_that_raises_only_the_last_error(serve):
    import tenacity
    from google.api_core.retry import Retry

    def wrapping(url):
        try:
            by_httpx(url)
        except httpx.HTTPError as error:
            raise RuntimeError from error

    def is_lost(error):
        return isinstance(error.__cause__ or error, httpx.TransportError)

    reraising = tenacity.retry(retry=tenacity.retry_if_exception(is_lost), reraise=True)
    for send in (reraising(by_httpx), reraising(wrapping), Retry(is_lost, initial=0.01)(by_httpx)):
        assert kind_of(send, serve(answer(422))) is REFUSED
        assert kind_of(send, serve("cut", answer(422))) is LOST


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_connection_that_was_never_made_is_proof_whatever_the_class_of_its_error(closed_port):
    import pika
    import psycopg
    import psycopg2
    import pymysql

    assert kind_of(pika.BlockingConnection, pika.ConnectionParameters("127.0.0.1", closed_port)) is TRANSIENT
    for driver in (psycopg, psycopg2, pymysql):
        assert kind_of(driver.connect, host="127.0.0.1", port=closed_port) is TRANSIENT
    assert not is_refusal(pika.exceptions.StreamLostError())


@each_client
def test_the_tools_own_retry_of_a_lost_request_is_lost(serve, send):
    def send_twice(url):
        try:
            send(url)
        except Exception:  # noqa: BLE001
            send(url)

    assert kind_of(send_twice, serve("cut", answer(409))) is LOST
    assert kind_of(send_twice, serve("crash")) is LOST


@each_client
@pytest.mark.parametrize("first", [by_httpx, by_urllib])
def test_a_failure_to_connect_is_lost_after_a_lost_request_of_any_library(serve, closed_port, first, send):
    def fall_back(url):
        try:
            first(url)
        except Exception:  # noqa: BLE001
            send(f"http://127.0.0.1:{closed_port}")

    assert kind_of(fall_back, serve("cut")) is LOST
    assert kind_of(fall_back, f"http://127.0.0.1:{closed_port}") is TRANSIENT


@pytest.mark.parametrize("send", [by_httpx, by_httpx2, by_aiohttp])
def test_a_tls_handshake_that_times_out_has_sent_nothing(serve, send):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        assert kind_of(send, f"https://127.0.0.1:{silent.getsockname()[1]}", connect_timeout=0.2) is TRANSIENT


@pytest.mark.parametrize(
    "read",
    [
        lambda url: httpx.get(url).raise_for_status(),
        lambda url: requests.get(url).raise_for_status(),
        lambda url: by_aiohttp(url, method="GET"),
        urllib.request.urlopen,
    ],
)
def test_of_the_refusals_of_a_read_only_a_rate_limit_is_in_doubt(serve, read):
    assert kind_of(read, serve(answer(429))) is LOST
    assert kind_of(read, serve(answer(403, Retry_After=1))) is LOST
    assert classify(raised_by(read, serve(answer(429, Retry_After=1)))).is_rate_limit
    assert kind_of(read, serve(answer(404))) is REFUSED


def test_a_librarys_retry_of_a_lost_request_is_lost(serve):
    import openai
    import tenacity

    def put(url):
        with requests.Session() as session:
            session.mount("http://", requests.adapters.HTTPAdapter(max_retries=2))
            session.put(url).raise_for_status()

    assert kind_of(put, serve(answer(412))) is REFUSED
    assert kind_of(put, serve("cut", answer(412))) is LOST
    assert kind_of(by_aiohttp, serve("cut", answer(412)), method="PUT") is LOST
    assert kind_of(tenacity.retry(stop=tenacity.stop_after_attempt(2))(by_httpx), serve("cut", answer(409))) is LOST
    assert kind_of(put, url := serve("crash")) is LOST
    assert kind_of(openai.OpenAI(base_url=url, api_key="dummy", max_retries=0).models.list) is LOST


@pytest.mark.parametrize(
    ("header", "delay_ms"),
    [
        ("6", 6000),
        ("0.503", 503),
        ("-5", 0),
        ("1800000009", 9000),
        ("Fri, 15 Jan 2027 08:00:09 GMT", 9000),
        ("Fri, 15 Jan 2027 07:00:00 -0000", 0),
        *((text, None) for text in ("nan", "inf", "soon", "")),
    ],
)
def test_retry_after_in_the_forms_that_servers_send(header, delay_ms):
    assert classify(raised_by(raise_status, 429, retry_after=header)).retry_after_ms(1_800_000_000_000) == delay_ms


@pytest.mark.parametrize("client", ["openai.OpenAI", "anthropic.Anthropic"])
def test_the_sdks_of_model_providers(serve, client):
    def send(url):
        resolve_name(client)(base_url=url, api_key="dummy").models.list()

    assert kind_of(send, serve(answer(422))) is REFUSED
    assert kind_of(send, serve("cut", answer(422))) is LOST


def test_botocore(serve, closed_port, monkeypatch):
    import boto3
    from botocore.config import Config

    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    session = boto3.Session("dummy", "dummy", region_name="us-east-1")

    def put(url, attempts=1, item=None):
        client = session.client("dynamodb", endpoint_url=url, config=Config(retries={"total_max_attempts": attempts}))
        client.put_item(TableName="seats", Item=item or {})

    taken = answer(400, {"__type": "ConditionalCheckFailedException"})
    assert kind_of(put, serve(taken), attempts=3) is REFUSED
    assert kind_of(put, serve("cut", taken), attempts=3) is LOST
    assert kind_of(put, serve("cut")) is LOST
    assert kind_of(put, f"http://127.0.0.1:{closed_port}") is LOST
    assert kind_of(put, serve(taken), item="no dict") is REFUSED
    for code in ("RequestTimeout", "StatementTimeoutException", "TransactionInProgressException", "InternalException"):
        assert kind_of(put, serve(answer(400, {"__type": code}))) is LOST
    assert kind_of(put, serve(answer(400, {"__type": "BadRequestException", "message": "Read timed out"}))) is LOST
    for name, kind in table.BY_SERVICE_CODE.items():
        if name.startswith("botocore."):
            assert kind_of(put, serve(answer(400, {"__type": name.removeprefix("botocore.")}))) is kind


def test_stripe(serve, closed_port, monkeypatch):
    import stripe

    monkeypatch.setattr(stripe, "enable_telemetry", False)

    def charge(url):
        monkeypatch.setattr(stripe, "api_base", url)
        stripe.PaymentIntent.create(amount=1, currency="usd", api_key="dummy", max_network_retries=0)

    for status, error, kind in [
        (402, {"type": "card_error", "code": "card_declined"}, REFUSED),
        (400, {"type": "invalid_request_error"}, REFUSED),
        (400, {"type": "idempotency_error"}, LOST),
        (400, {"code": "rate_limit"}, LOST),
        (409, {"code": "idempotency_key_in_use"}, LOST),
        (429, {}, LOST),
        (500, {}, LOST),
    ]:
        assert kind_of(charge, serve(answer(status, {"error": error}))) is kind
    client = stripe.StripeClient("dummy", base_addresses={"api": serve("cut", answer(404, {"error": {}}))})
    assert kind_of(client.v1.customers.delete, "cus_1") is LOST
    assert kind_of(charge, f"http://127.0.0.1:{closed_port}") is LOST


@pytest.mark.parametrize(
    ("command", "reply", "kind"),
    [
        ("MAIL", "553 no", REFUSED),
        ("RCPT", "550 no", REFUSED),
        ("RCPT", "450 later", TRANSIENT),
        ("DATA", "554 no", REFUSED),
        ("DATA", "451 later", TRANSIENT),
        ("DATA", None, LOST),
        ("QUIT", "500 the mail is on its way", LOST),
    ],
)
def test_smtplib(command, reply, kind):
    from aiosmtpd.smtp import SMTP

    async def with_options(self, server, session, envelope, address, options):
        return reply

    async def plain(self, server, session, envelope):
        return reply or server.transport.abort()

    handler = type("Handler", (), {f"handle_{command}": with_options if command in ("MAIL", "RCPT") else plain})()

    def send(address):
        with smtplib.SMTP(*address, local_hostname="localhost") as smtp:
            smtp.sendmail("shop@example.com", "customer@example.com", "ticket")

    async def scenario():
        loop = asyncio.get_running_loop()
        async with await loop.create_server(lambda: SMTP(handler, hostname="localhost"), "127.0.0.1") as server:
            return await asyncio.to_thread(kind_of, send, server.sockets[0].getsockname())

    assert asyncio.run(scenario()) is kind


@pytest.fixture(scope="module")
def postgres():
    with postgres_server.provide() as server:
        with server.connect(autocommit=True) as connection:
            connection.execute("CREATE TABLE seats (seat int PRIMARY KEY)")
        yield server


def raising(code):
    return f"DO $$ BEGIN RAISE SQLSTATE '{code}'; END $$"


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "pg8000", "asyncpg"])
def test_postgresql_with_and_without_sqlalchemy(postgres, driver):
    from sqlalchemy import NullPool, create_engine
    from sqlalchemy.ext.asyncio import create_async_engine

    url = f"postgresql+{driver}://tester@127.0.0.1:{postgres.port}/postgres"

    async def awaited(statement):
        async with create_async_engine(url, poolclass=NullPool).begin() as connection:
            await connection.exec_driver_sql(statement)

    def execute(statement):
        if driver == "asyncpg":
            return asyncio.run(awaited(statement))
        with create_engine(url, poolclass=NullPool).begin() as connection:
            return connection.exec_driver_sql(statement)

    for statement, kind in {
        "INSERT INTO seats VALUES (1), (1)": REFUSED,
        "INSERT INTO seats VALUES ('window')": REFUSED,
        "INSERT INTO nowhere VALUES (1)": REFUSED,
        raising("P0001"): REFUSED,
        raising("40001"): TRANSIENT,
        raising("40003"): LOST,
        "SELECT pg_terminate_backend(pg_backend_pid())": LOST,
    }.items():
        error = raised_by(execute, statement)
        assert classify(error).kind is classify(getattr(error, "orig", error)).kind is kind, statement


def test_sqlite_and_the_errors_of_pymysql(tmp_path):
    from pymysql.err import raise_mysql_exception

    with (
        closing(sqlite3.connect(tmp_path / "db")) as one,
        closing(sqlite3.connect(tmp_path / "db", timeout=0)) as other,
    ):
        one.execute("CREATE TABLE seats (seat int PRIMARY KEY)")
        one.execute("INSERT INTO seats VALUES (1)")
        assert kind_of(one.execute, "INSERT INTO seats VALUES (1)") is REFUSED
        assert kind_of(other.execute, "INSERT INTO seats VALUES (2)") is TRANSIENT
    assert kind_of(raise_mysql_exception, b"\xff\x26\x04#23000Duplicate entry") is REFUSED
    assert kind_of(raise_mysql_exception, b"\xff\x1d\x04#08S01Server shutdown") is LOST


def test_causes_count_and_messages_do_not():
    def caused(error, cause):
        error.__cause__ = cause
        return classify(error).kind

    refusal = raised_by(raise_status, 422)
    assert caused(RuntimeError(), refusal) is REFUSED
    assert caused(KeyError(), TimeoutError()) is LOST
    assert caused(KeyError(), None) is UNKNOWN
    assert caused(RuntimeError("422: connection refused"), None) is UNKNOWN
    assert caused(circle := RuntimeError(), circle) is UNKNOWN
    assert not is_refusal(ExceptionGroup("", [refusal]))
