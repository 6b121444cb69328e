"""The server of /metrics, /ready and /live against those who do not mean well, and a health whose loop has stopped."""

import re
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from epochfence.engine.process import status_server
from epochfence.engine.process.health import WorkerHealth
from epochfence.engine.process.metrics import Metrics
from epochfence.engine.process.status_server import MAX_CONNECTIONS, StatusServer, parse_worker_address
from epochfence.errors import UsageError
from epochfence.settings import Settings, load_settings
from tests.support.processes.status import asked, get, samples
from tests.support.waiting import until

SETTINGS = Settings()


@pytest.fixture
def server() -> Iterator[StatusServer]:
    metrics = Metrics(WorkerHealth("main-0", SETTINGS))
    server = StatusServer("127.0.0.1", 0, metrics.health, metrics.render)
    server.start()
    yield server
    server.close()


def talk(port: int, request: bytes) -> bytes:
    """What is answered until the server hangs up."""
    with socket.create_connection(("127.0.0.1", port), timeout=10) as connection:
        connection.sendall(request)
        said = b""
        while chunk := connection.recv(65_536):
            said += chunk
        return said


@pytest.mark.parametrize(
    ("request_", "status"),
    [
        (b"GET /metrics HTTP/1.1\r\n\r\n", b"200"),
        (b"GET /metrics?name=x HTTP/1.1\r\n\r\n", b"200"),
        (b"GET /ready HTTP/1.1\r\n\r\n", b"503"),
        (b"GET /live HTTP/1.1\r\n\r\n", b"200"),
        (b"GET /../../etc/passwd HTTP/1.1\r\n\r\n", b"404"),
        (b"GET http://elsewhere/metrics HTTP/1.1\r\n\r\n", b"404"),
        (b"POST /metrics HTTP/1.1\r\nContent-Length: 3\r\n\r\nabc", b"501"),
        (b"DELETE /live HTTP/1.1\r\n\r\n", b"501"),
        (b"GET /" + b"x" * 70_000 + b" HTTP/1.1\r\n\r\n", b"414"),
        (b"GET /live HTTP/1.1\r\n" + b"".join(b"h%d: x\r\n" % n for n in range(200)) + b"\r\n", b"431"),
        (b"GET /live HTTP/9.9\r\n\r\n", b"505"),
        (b"\0\xff\xfe nonsense\r\n\r\n", b"400"),
    ],
    ids=lambda value: value[:24],
)
def test_each_request_has_its_answer(server: StatusServer, request_: bytes, status: bytes) -> None:
    said = talk(server.port, request_)
    # To what is no HTTP at all it answers as to the first of all browsers: without a status line.
    assert said.startswith(b"HTTP/1.0 " + status) or b"Error code: " + status in said, said[:400]
    assert get(server.port, "/live")[0] == 200


def test_head_has_no_body_and_no_connection_is_kept(server: StatusServer) -> None:
    said = talk(server.port, b"HEAD /metrics HTTP/1.1\r\nConnection: keep-alive\r\n\r\n")
    assert said.endswith(b"\r\n\r\n")
    assert b"Content-Length: " in said


def test_of_too_many_connections_the_last_is_hung_up_on_and_room_comes_again(server: StatusServer) -> None:
    with ExitStack() as stack:
        for _ in range(MAX_CONNECTIONS):
            held = stack.enter_context(socket.create_connection(("127.0.0.1", server.port), timeout=10))
            held.sendall(b"GET /live HTTP/1.1\r\n")
        until(lambda: get(server.port, "/live")[0] == 0, "there is no room")
    until(lambda: get(server.port, "/live")[0] == 200, "there is room again")


def test_the_server_closes_a_connection_that_sends_a_byte_now_and_then(
    server: StatusServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(status_server, "MAX_CONNECTION_S", 0.5)
    with socket.create_connection(("127.0.0.1", server.port), timeout=60) as slow:
        slow.settimeout(0.05)

        def is_closed_after_a_byte() -> bool:
            try:
                slow.sendall(b"x")
                return slow.recv(10) == b""
            except OSError as error:
                return not isinstance(error, TimeoutError)

        until(is_closed_after_a_byte, "the server closes the connection")


def test_the_format_is_the_one_that_is_asked_for(server: StatusServer) -> None:
    assert b"text/plain; version=0.0.4" in talk(server.port, b"GET /metrics HTTP/1.1\r\n\r\n")
    accept = b"GET /metrics HTTP/1.1\r\nAccept: application/openmetrics-text; version=1.0.0\r\n\r\n"
    said = talk(server.port, accept)
    assert b"application/openmetrics-text" in said
    assert said.endswith(b"# EOF\n")


def test_every_metric_has_the_prefix_and_says_what_it_is(server: StatusServer) -> None:
    lines = get(server.port, "/metrics")[1].splitlines()
    helps = {line.split()[2] for line in lines if line.startswith("# HELP")}
    types = {line.split()[2] for line in lines if line.startswith("# TYPE")}
    assert helps == types
    ours = {name for name in helps if not name.startswith("process_") and not name.endswith("_created")}
    assert all(name.startswith("epochfence_") for name in ours)
    assert "epochfence_aborted_transactions_total" in ours
    assert samples(server.port)["epochfence_build_info"]
    page = (Path(__file__).parents[4] / "docs/reference/metrics.md").read_text("utf-8")
    assert ours == set(re.findall(r"`(epochfence_\w+)", page))


def test_a_loop_that_does_not_turn_is_neither_live_nor_ready(
    server: StatusServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    health = server.health
    health.on_assigned([3])
    health.on_restored(3)
    health.on_ready()
    assert asked(server.port, "/ready") == (200, {"ready": True, "slot": "main-0", "partitions": [3]})
    stopping = health.with_heartbeat(lambda: False)
    now_s = time.monotonic()
    monkeypatch.setattr("epochfence.engine.process.health.now_s", lambda: now_s + 149)
    assert asked(server.port, "/live")[0] == 200
    monkeypatch.setattr("epochfence.engine.process.health.now_s", lambda: now_s + 151)
    status, said = asked(server.port, "/live")
    assert status == 503
    assert "its loop has stopped for 150 s" in said["why"]
    assert asked(server.port, "/ready")[0] == 503
    stopping()
    assert asked(server.port, "/ready")[0] == 200


def test_one_that_aborts_for_ever_is_not_ready_at_once_and_not_live_after_a_minute(
    server: StatusServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    health, now_s = server.health, 0.0
    began_s = float(round(time.monotonic()))  # whole, so that 60 s later is not a little more than 60 s
    monkeypatch.setattr("epochfence.engine.process.health.now_s", lambda: began_s + now_s)
    turn = health.with_heartbeat(lambda: False)
    health.on_assigned([])
    health.on_ready()
    for now_s in range(0, 61, 10):  # noqa: B007 - the clock reads it
        turn()
        health.on_abort("the cluster said no")
        status, said = asked(server.port, "/ready")
        assert (status, said["why"]) == (503, ["the last transaction was aborted: the cluster said no"])
        assert asked(server.port, "/live")[0] == 200
    now_s = 70
    health.on_abort("the cluster said no")
    status, said = asked(server.port, "/live")
    assert status == 503
    assert "aborted for 60 s (the cluster said no)" in said["why"]
    health.on_commit()
    assert (asked(server.port, "/live")[0], asked(server.port, "/ready")[0]) == (200, 200)
    health.on_abort("its partitions are another's now")
    now_s += 31  # and nothing came after it
    assert (asked(server.port, "/live")[0], asked(server.port, "/ready")[0]) == (200, 200)


@pytest.mark.parametrize(
    ("told", "worker", "listens"),
    [
        ("127.0.0.1:9464", 0, ("127.0.0.1", 9464)),
        ("127.0.0.1:9464", 3, ("127.0.0.1", 9467)),
        ("[::1]:9464", 1, ("::1", 9465)),
        ("0.0.0.0:0", 2, ("0.0.0.0", 0)),
        ("localhost:65535", 0, ("localhost", 65_535)),
    ],
)
def test_worker_k_has_the_port_plus_k(told: str, worker: int, listens: tuple[str, int]) -> None:
    assert parse_worker_address(load_settings(metrics_address=told).metrics_address, worker) == listens


@pytest.mark.parametrize("told", ["9464", "host", "host:", ":1", "host:123456", "a b:1", "http://h:1", "::1:9464"])
def test_an_address_that_is_none_is_refused(told: str) -> None:
    with pytest.raises(UsageError, match="metrics_address"):
        load_settings(metrics_address=told)


def test_a_port_beyond_the_last_is_refused() -> None:
    with pytest.raises(UsageError, match="worker 1 would have port 65536"):
        parse_worker_address("127.0.0.1:65535", 1)
    with pytest.raises(UsageError, match="port 99999"):
        parse_worker_address("127.0.0.1:99999", 0)
