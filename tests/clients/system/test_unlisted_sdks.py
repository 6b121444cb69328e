"""SDKs whose retries the table does not know, each the real client against a server on loopback."""

import asyncio
import re
import socket
import threading
from functools import partial

import pytest

from epochfence.agents import NotDone, fenced, is_refusal
from epochfence.audit.search import find_calls
from epochfence.clients.tool_errors.classification import classify
from epochfence.clients.tool_errors.declaration import NoEffectDeclaration
from epochfence.clients.tool_errors.messages import format_refusal_reason
from epochfence.clients.tool_errors.table import LOST, REFUSED, TRANSIENT, UNKNOWN
from tests.support.logs.shop import scene
from tests.support.servers.planned_http import answer, kind_of, raised_by
from tests.support.servers.planned_http import serve as serve
from tests.support.servers.sdk_clients import TOKEN, github, google, grpc_service, kubernetes, rejection, slack, twilio


def is_covered_by_its_class(error):
    return NoEffectDeclaration("tool", (type(error),)).covers(error)


@pytest.mark.parametrize(
    ("sdk", "may_retry"), [(twilio, False), (google, True), (partial(github, retry=0), False), (kubernetes, False)]
)
def test_only_a_status_that_no_earlier_write_explains_is_a_refusal(serve, sdk, may_retry):
    send = sdk(serve())
    explainable = (400, 401, 402, 403, 404, 405, 409, 412, 422)
    kinds = {REFUSED: (413, 415, *explainable), TRANSIENT: (429,), LOST: (408, 500, 504)}
    if may_retry:
        kinds = {REFUSED: (413, 415), UNKNOWN: (*explainable, 429), LOST: (408, 500, 504)}
    for kind, statuses in kinds.items():
        for status in statuses:
            serve(answer(status, rejection(status)))
            error = raised_by(send)
            assert classify(error).kind is kind, status
            assert is_covered_by_its_class(error) == classify(error).is_last_request_refused == (kind is not LOST), (
                status
            )
            assert "the date is in the past" in format_refusal_reason(error)


@pytest.mark.parametrize("sdk", [twilio, google, github, kubernetes, slack])
def test_a_failed_reconnect_does_not_hide_the_first_request(serve, sdk):
    assert kind_of(sdk(serve("crash"))) is LOST


@pytest.mark.parametrize("sdk", [twilio, google, partial(github, retry=0), partial(slack, retry_handlers=[])])
def test_a_first_failure_to_connect_has_sent_nothing(serve, sdk):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert is_refusal(raised_by(sdk(f"http://127.0.0.1:{closed.getsockname()[1]}")))


def test_a_failed_reconnect_of_redis_does_not_hide_the_first_command():
    from redis import Redis
    from redis.backoff import NoBackoff
    from redis.retry import Retry

    server = socket.create_server(("127.0.0.1", 0))

    def take_and_leave():
        with server.accept()[0] as connection, server, connection.makefile("rb") as lines:
            for line in lines:
                if line.startswith(b"INCR"):
                    return
                if line.startswith(b"CLIENT"):
                    connection.sendall(b"+OK\r\n")

    threading.Thread(target=take_and_leave, daemon=True).start()
    assert kind_of(Redis(*server.getsockname(), protocol=2, retry=Retry(NoBackoff(), 2)).incr, "orders") is LOST


@pytest.mark.parametrize("status", [400, 401, 405, 422])
def test_a_refusal_after_the_sdks_own_retry_stays_in_doubt_whatever_its_words(serve, status):
    gone = answer(status, rejection(status, "Reference does not exist"))
    assert not is_refusal(raised_by(github(serve(answer(502), gone))))
    assert not is_refusal(raised_by(google(serve("cut", gone))))


def test_a_delete_that_kubernetes_has_resent_stays_in_doubt(serve):
    from kubernetes import client

    def delete(url):
        client.CoreV1Api(client.ApiClient(client.Configuration(host=url))).delete_namespaced_config_map("map", "shop")

    assert is_refusal(raised_by(delete, serve(answer(404))))
    assert not is_refusal(raised_by(delete, serve("cut", answer(404))))


def test_the_codes_of_grpc():
    kinds = {
        REFUSED: "INVALID_ARGUMENT",
        UNKNOWN: "NOT_FOUND ALREADY_EXISTS ABORTED FAILED_PRECONDITION OUT_OF_RANGE PERMISSION_DENIED UNAUTHENTICATED",
        LOST: "UNAVAILABLE DEADLINE_EXCEEDED CANCELLED INTERNAL UNKNOWN DATA_LOSS",
    }
    with grpc_service(lambda code: (code, "too late")) as (send, _):
        for kind, codes in kinds.items():
            for code in codes.split():
                error = raised_by(send, code)
                assert (classify(error).kind, format_refusal_reason(error)) == (kind, f"gRPC {code}: too late")
                assert is_covered_by_its_class(error) == (kind is not LOST)


def test_an_answer_that_is_too_large_for_grpc_follows_its_effect():
    with grpc_service(lambda _: ("OK", "x" * 5_000_000)) as (send, _):
        assert not is_covered_by_its_class(raised_by(send))


class Orders:
    """Every fifth order is invalid. The answer to order 99 is lost behind a gateway."""

    def __init__(self):
        self.requests, self.stored = [], []

    def take(self, text):
        order = int(re.search(r"order(\d+)", text)[1])
        self.requests.append(order)
        if order % 5 == 0:
            return 422 if order % 2 else 400
        self.stored.append(order)
        return 504 if order == 99 else 201

    def over_http(self, request):
        status = self.take(request.body.decode())
        body = {"url": "/orders/1"} if status == 201 else rejection(status)
        return answer(status, body, Set_Cookie=f"session={TOKEN}")

    def over_grpc(self, text):
        return {201: "OK", 504: "UNAVAILABLE"}.get(self.take(text), "INVALID_ARGUMENT"), "the date is in the past"


@pytest.fixture(params=[twilio, partial(github, retry=None), kubernetes, grpc_service])
def backend(request, serve):
    """The orders, and the function that sends one."""
    orders = Orders()
    if request.param is grpc_service:
        with grpc_service(orders.over_grpc) as (send, _):
            yield orders, send
    else:
        yield orders, request.param(serve(orders.over_http))


@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
@scene
async def test_an_ordinary_day_has_no_false_alert_and_no_wait(shop, backend, in_doubt):
    """The requests block the event loop, so virtual time counts only the fence's waits."""
    orders, send = backend
    alerts, done = [], []
    now = asyncio.get_running_loop().time

    @fenced(undo=None, key=None, in_doubt=in_doubt, no_effect=is_refusal)
    async def place(order: int) -> int:
        send(f"order{order}")
        return order

    fence = await shop.open(place, on_attention=alerts.append)
    for order in range(40):
        began = now()
        if order % 5:
            done.append(await shop.ask(fence, place, order))
        else:
            with pytest.raises(Exception, match="the date is in the past"):
                await shop.ask(fence, place, order)
        assert now() - began < 0.5
    await asyncio.sleep(300)
    assert (orders.requests, orders.stored, alerts) == (list(range(40)), done, [])

    assert isinstance(await shop.ask(fence, place, 99), NotDone)
    await asyncio.sleep(300)
    assert len(alerts) == 1
    assert not find_calls(shop.cluster, TOKEN).summaries


def test_a_frameworks_wrapper_around_a_timeout_is_not_the_authors_word():
    from fastmcp import Client, FastMCP
    from pydantic_ai import ModelRetry
    from pydantic_ai.mcp import MCPToolset

    server = FastMCP()

    @server.tool
    async def book() -> None:
        await asyncio.Event().wait()

    async def call():
        client = Client(server)
        client.call_tool = partial(client.call_tool, timeout=0.1)
        async with MCPToolset(client) as toolset:
            await toolset.direct_call_tool("book", {})

    error = raised_by(asyncio.run, call())
    assert isinstance(error, ModelRetry)
    assert not is_covered_by_its_class(error)
