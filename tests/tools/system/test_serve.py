"""`epochfence serve` on a file, judged by the ledger of a backend in Node."""

import asyncio
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from epochfence.clients import Committed, Planner, Terms, connect
from tests.support.logs.file_log import end_processors
from tests.support.processes.verbs import run_verb
from tests.support.servers.ports import free_port
from tests.support.servers.serve import TOKEN, Backend, Served
from tests.support.waiting import until

TRACEPARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    folder = tmp_path_factory.mktemp("serve")
    yield folder
    end_processors(folder / "log")


@pytest.fixture(scope="module")
def backend(place):
    with Backend(place) as backend:
        yield backend


@pytest.fixture(scope="module")
def served(place, backend):
    config = backend.write_config(place / "tools.toml", settle_s=1)
    with socket.create_server(("127.0.0.1", 0)) as closed:
        dead_url = f"http://127.0.0.1:{closed.getsockname()[1]}"
    config.write_text(
        config.read_text()
        + f'[tools.dead]\nurl = "{dead_url}"\nundo_url = false\n'
        + f'[tools.slow]\nurl = "{backend.url}/book"\nundo_url = "{backend.url}/unbook"\nsettle_s = 600\n'
        + 'headers = { Authorization = "Bearer ${SHOP_TOKEN}" }\n'
    )
    with Served(config, EPOCHFENCE_LOG=f"file:{place / 'log'}", SHOP_TOKEN="the-shops-secret") as served:
        yield served
    assert "Traceback" not in served.output
    assert "the-shops-secret" not in served.output


def test_a_repeat_gets_the_answer_and_other_arguments_a_conflict(served, backend):
    first = served.client.put("/v1/calls/a%2F1", content='{"tool": "book", "arguments": {"order": "a", "seats": 2}}')
    assert (first.status_code, first.json()["call_id"], first.json()["answer"]) == (200, "a/1", {"order": "a"})
    assert served.put("a%2F1", seats=2, order="a").json() == served.settle("a%2F1") == first.json()
    assert served.put("a%2F1", order="a", seats=3).status_code == 409
    assert served.client.post("/v1/calls/a%2F1/cancel").json()["outcome"] == "done"
    assert [request["body"] for request in backend.list_requests("/book", "a")] == [{"order": "a", "seats": 2}]


@pytest.mark.parametrize(("tool", "fault"), [("book", "taken"), ("dead", None)])
def test_a_declared_status_or_no_connection_fails_without_an_undo(served, backend, tool, fault):
    assert served.put(f"no-{tool}", tool, order=f"no-{tool}", fault=fault).json()["outcome"] == "failed"
    assert backend.list_requests("/unbook", f"no-{tool}") == []


def test_each_doubt_is_sent_once_and_undone(served, backend):
    faults = ["late", "lost", "redirect", "huge", "flaky-undo", "polite"]
    with ThreadPoolExecutor() as pool:
        calls = list(pool.map(lambda fault: served.put(fault, order=fault, fault=fault, timeout_ms=4000), faults))
    assert {call.json()["outcome"] for call in calls} == {"being undone"}
    for fault in faults:
        assert served.settle(fault)["outcome"] == "undone"
        assert len(backend.list_requests("/book", fault)) == 1
        assert fault in [line["order"] for line in backend.read() if "writes" in line]
        assert fault not in backend.list_effects()


def test_an_answer_after_a_cancellation_reaches_the_undo(served, backend):
    opened = served.put("held", "slow", {"Prefer": "respond-async"}, "a b", order="held", fault="held")
    assert (opened.status_code, opened.headers["Location"]) == (202, "/v1/calls/held?tenant=a+b")
    backend.wait_for_request("/book", "held")
    assert served.client.post("/v1/calls/held/cancel?tenant=a+b").json()["outcome"] == "being undone"
    backend.wait_for_request("/unbook", "held")
    backend.release()
    assert served.settle("held", tenant="a b")["outcome"] == "undone"
    *_, undo = backend.list_requests("/unbook", "held")
    assert undo["body"] == {"arguments": {"order": "held", "fault": "held"}, "answer": {"order": "held"}}
    assert (undo["headers"]["epochfence-tenant"], undo["headers"]["authorization"]) == (
        "a%20b",
        "Bearer the-shops-secret",
    )
    assert "held" not in backend.list_effects()


def test_a_cancelled_id_never_runs(served, backend):
    assert served.client.post("/v1/calls/early/cancel").json()["outcome"] == "failed"
    assert served.put("early", order="early").json()["outcome"] == "failed"
    assert backend.list_requests("/book", "early") == []


@pytest.mark.parametrize(
    ("tool", "fault", "outcome"),
    [("mail", "lost", "needs a person"), ("pay", "lost-once", "done"), ("pay", "lost-then-taken", "needs a person")],
)
def test_without_an_undo_only_an_idempotent_tool_is_sent_again(served, backend, tool, fault, outcome):
    order = f"{tool}-{fault}"
    answer = served.put(order, tool, order=order, fault=fault, timeout_ms=None if outcome == "done" else 4000)
    assert answer.json()["outcome"] == served.settle(order)["outcome"] == outcome
    requests = backend.list_requests("/book", order)
    assert (len(requests) > 1) == (tool == "pay")
    assert len({request["headers"]["idempotency-key"] for request in requests}) == 1


def test_a_tool_without_an_undo_gets_a_new_connection_each_time(served, backend):
    for number in range(3):
        assert served.put(f"fresh-{number}", "mail", order="fresh").json()["outcome"] == "done"
    assert len({request["port"] for request in backend.list_requests("/book", "fresh")}) == 3


def test_an_undo_that_answers_200_with_an_error_is_retried(served, backend):
    served.put("polite-slow", "slow", order="polite-slow", fault="polite")
    backend.wait_for_request("/unbook", "polite-slow")
    until(lambda: "polite-slow" not in backend.list_effects())  # its last undo is ten minutes away


def report(served, call_id, happened, query="", **fields):
    return served.client.post(
        f"/v1/calls/{call_id}/resolution{query}", json={"happened": happened, "by": "receipt"} | fields
    )


def test_a_receipt_gives_a_lost_mail_its_answer(served, backend):
    served.put("receipt", "mail", tenant="acme", order="receipt", fault="lost")
    assert served.settle("receipt", tenant="acme")["outcome"] == "needs a person"
    assert report(served, "receipt", True).status_code == 404
    early = report(served, "receipt", False, "?tenant=acme")
    assert (early.status_code, 0 < int(early.headers["Retry-After"]) <= 61) == (409, True)
    for result in ({"id": "m1"}, "another"):
        call = report(served, "receipt", True, "?tenant=acme", result=result).json()
        assert (call["outcome"], call["answer"]) == ("kept", {"id": "m1"})
    assert served.settle("receipt", tenant="acme") == call
    stale = report(served, "receipt", False, "?tenant=acme")
    assert (stale.status_code, "Retry-After" in stale.headers) == (409, False)
    assert len(backend.list_requests("/book", "receipt")) == 1


def test_a_no_closes_a_call_once_its_request_cannot_land(served):
    served.put("missing", "mail", order="missing", fault="lost", timeout_ms=4000)
    until(lambda: report(served, "missing", False).status_code == 200, "the end of the landing window")
    assert report(served, "missing", False).json()["outcome"] == "undone"
    assert report(served, "missing", True).status_code == 409
    for wrong in ({"result": 1}, {"by": ""}, {"by": " "}, {"happened": "no"}):
        assert (
            served.client.post("/v1/calls/missing/resolution", json={"happened": False, "by": "x"} | wrong).status_code
            == 422
        )


def test_each_tenant_has_its_own_ids(served, backend):
    for tenant in ("acme", "zenith", None):
        assert served.put("same", tenant=tenant, order="same").json()["tenant"] == tenant
    assert backend.list_effects().count("same") == 3
    assert {request["body"]["order"] for request in backend.list_requests("/book", "same")} == {"same"}
    assert served.put("empty", tenant="acme").json()["outcome"] == "done"
    assert served.client.get("/v1/calls/empty").status_code == 404
    assert served.client.get("/v1/calls/key%2F~tenant%2Facme%2Fempty").status_code == 422


def test_it_serves_a_planner_that_writes_to_the_log_itself(served, backend, place):
    async def plan():
        async with connect(f"file:{place / 'log'}") as connection, Planner(connection) as planner:
            labels = {"trace_id": TRACEPARENT[3:35], "span_id": TRACEPARENT[36:52]}
            assert isinstance(await planner.call("book", {"order": "own"}, labels=labels), Committed)
            await planner.open("other", call_id="foreign", runner="elsewhere")
            replayed = {"call_id": "replayed", "idempotency_key": "k", "timeout_ms": 60_000, "terms": Terms("REPLAY")}
            permit = await planner.open("slow", {"order": "replayed", "fault": "held"}, **replayed)
            await asyncio.to_thread(backend.wait_for_request, "/book", "replayed")
            await planner.wait(await planner.timeout(permit))

    asyncio.run(plan())
    backend.release()
    assert len(backend.list_requests("/book", "replayed")) == 1
    served.put("traced", headers={"traceparent": TRACEPARENT}, order="traced")
    assert backend.list_requests("/book", "traced")[0]["headers"]["traceparent"] == TRACEPARENT
    assert backend.list_requests("/book", "own")[0]["headers"].get("traceparent") in (TRACEPARENT, None)  # under load
    assert served.client.post("/v1/calls/foreign/cancel").status_code == 409


@pytest.mark.parametrize(
    ("path", "body", "status", "cause"),
    [
        ("x", "{", 400, "not JSON"),
        ("x", '{"tool": "bok"}', 422, "book"),
        ("x", '{"tool": "book", "argumnts": {}}', 422, "argumnts"),
        ("x", '{"tool": "book", "arguments": {"@tenant": "acme"}}', 422, "@tenant"),
        ("x", '{"tool": "book", "arguments": {"a": NaN}}', 422, ""),
        ("x", '{"tool": "book", "arguments": {"a": "\\ud800"}}', 422, ""),
        ("x", '{"tool": "book", "labels": {"a": "\\ud800"}}', 422, ""),
        ("x", '{"tool": "book", "labels": {"~key": "a"}}', 422, "reserved"),
        ("x?tenant=acme", '{"tool": "book"}', 422, "query.tenant"),
        ("undo%2Fa", '{"tool": "book"}', 422, "Choose another"),
        ("x" * 257, '{"tool": "book"}', 422, "256"),
        ("x", '{"tool": "book", "arguments": {"a": "%s"}}' % ("a" * 300_000), 413, "max_body_bytes"),
        ("x", "[" * 100_000, 400, ""),
    ],
    ids=lambda value: str(value)[:50],
)
def test_a_bad_request_gets_a_problem_and_opens_no_call(served, path, body, status, cause):
    response = served.client.put(f"/v1/calls/{path}", content=body)
    assert (response.status_code, response.headers["Content-Type"]) == (status, "application/problem+json")
    assert cause in response.json()["detail"]
    assert served.client.get("/v1/calls/x").status_code == 404


def test_an_oversized_body_is_refused_before_it_is_sent(served):
    head = f"PUT /v1/calls/x HTTP/1.1\r\nHost: h\r\nAuthorization: Bearer {TOKEN}\r\nContent-Length: {10**10}\r\n\r\n"
    with socket.create_connection(("127.0.0.1", served.port), timeout=60) as client:
        client.sendall(head.encode())
        assert client.recv(12) == b"HTTP/1.1 413"


def exchange(served, request):
    with socket.create_connection(("127.0.0.1", served.port), timeout=60) as client:
        client.sendall(request)
        return int(client.recv(12)[9:])


@pytest.mark.parametrize(
    ("path", "rest", "status"),
    [
        (b"x", b"Transfer-Encoding: chunked\r\n\r\n100001\r\n" + b" " * 0x100001 + b"\r\n0\r\n\r\n", 413),
        (b"x", b"Transfer-Encoding: chunked\r\n\r\nzz\r\n", 400),
        (b"x", b"X-Secret: the-shops-secret" + b"x" * 100_000, 400),
        (b"\xff", b'Content-Length: 15\r\n\r\n{"tool":"book"}', 400),
    ],
    ids=["long chunks", "a broken chunk", "a long header", "a raw byte"],
)
def test_a_malformed_request_is_refused_and_not_logged(served, path, rest, status):
    head = b"PUT /v1/calls/%s HTTP/1.1\r\nHost: h\r\nAuthorization: Bearer %s\r\n" % (path, TOKEN.encode())
    assert exchange(served, head + rest) == status
    assert "Traceback" not in served.output


def test_an_unknown_path_or_method_gets_a_problem(served):
    for response, status in (served.client.get("/v2"), 404), (served.client.delete("/v1/calls/x"), 405):
        assert (response.status_code, response.headers["Content-Type"]) == (status, "application/problem+json")


def test_only_the_probes_and_the_document_need_no_token(served):
    with httpx.Client(base_url=served.url, trust_env=False) as stranger:
        until(lambda: stranger.get("/ready").status_code == 200)
        assert [stranger.get(path).status_code for path in ("/live", "/openapi.json", "/v1/calls/x")] == [200, 200, 401]
        assert stranger.put("/v1/calls/x", headers={"Authorization": f"Bearer {TOKEN}x"}).status_code == 401


@pytest.mark.cold_start
def test_schemathesis_finds_no_server_error_and_no_answer_outside_the_document(served, backend, place):
    checks = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance"
    (place / "schemathesis.toml").write_text(
        '[parameters]\n"query.wait_ms" = 0\n"body.tool" = "book"\n'
        # An id that is cancelled first never reaches the tool.
        '[[operations]]\ninclude-method = "POST"\nparameters = { "path.call_id" = "reported" }\n'
    )
    request_count = len(backend.read())
    command = [Path(sys.executable).with_name("schemathesis"), "run", f"{served.url}/openapi.json", "--checks", checks]
    options = ["--header", f"Authorization: Bearer {TOKEN}", "--max-examples", "25", "--generation-deterministic"]
    ran = subprocess.run([*command, *options], cwd=place, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert len(backend.read()) > request_count


def test_a_stop_lets_the_running_call_end_and_another_journal_is_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("EPOCHFENCE_HTTP_TOKEN", TOKEN)
    log = f"file:{tmp_path / 'log'}"
    metrics = f"127.0.0.1:{free_port()}"
    try:
        with Backend(tmp_path) as backend, ThreadPoolExecutor() as pool:
            config = backend.write_config(tmp_path / "tools.toml")
            with Served(config, "--metrics-address", metrics, EPOCHFENCE_LOG=log) as served:
                waiting = pool.submit(served.put, "a", order="a", fault="held")
                backend.wait_for_request("/book", "a")
                assert (
                    "epochfence_serve_waiting_requests 1.0"
                    in httpx.get(f"http://{metrics}/metrics", trust_env=False).text
                )
                served.process.send_signal(signal.SIGTERM)
                until(lambda: httpx.get(f"http://{metrics}/ready", trust_env=False).status_code == 503)
                backend.release()
                assert waiting.result().json()["outcome"] == "done"
                assert served.process.wait(60) == 0

            other = backend.write_config(tmp_path / "other.toml")
            refused = run_verb("--log", log, "serve", str(other))
            assert (refused.returncode, b"another journal" in refused.stderr) == (2, True)
            with Served(other, "--new-journal", EPOCHFENCE_LOG=log) as served:
                assert served.put("a", order="a", fault="held").json()["outcome"] == "done"
            assert len(backend.list_requests("/book", "a")) == 1
    finally:
        end_processors(tmp_path / "log")
