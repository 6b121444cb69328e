"""The probe breaks the connections of real clients. Right tools pass, and a wrong one fails at its exchange."""

import asyncio
import http.client
import smtplib
import socket
import ssl
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, closing, suppress
from functools import partial
from xmlrpc.client import ServerProxy
from xmlrpc.server import SimpleXMLRPCServer

import aiohttp
import httpx
import pytest
import requests
import trustme
from aiohttp import web

from epochfence.agents import Fence, NotDone, fenced, is_error_result, is_refusal, this_call
from epochfence.testing import ProbeCheck, probe, probe_blocking
from tests.support.markdown import blocks
from tests.support.processes.verbs import ROOT
from tests.support.recipes.backends import AWS_VARIABLES, smtp_mail
from tests.support.recipes.network import serving
from tests.support.recipes.notes_api import NotesApi, RedisServer
from tests.support.tool_defaults import fenced_with_defaults

pytestmark = pytest.mark.rotating(files="frameworks and servers")

PATIENT = {"timeout": 3600, "settle": 3600}
"""A probe that waited for these would exceed the limit of the test."""
QUICK = {"timeout": 0.05, "settle": 0.02}
DOUBLED = "is lost: the tool succeeds, and the effect is not that of one call"
MISSING = "its effect is missing"
CLOSED = "closes the connection without an answer"
HIDDEN = "the call is declared to have no effect"


@pytest.fixture(autouse=True)
def _no_proxy(monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")


@pytest.fixture
def api():
    with serving(NotesApi()) as server:
        yield server


@pytest.fixture(params=["http", "https"])
def any_api(request):
    authority = trustme.CA()
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(tls)
    with (
        serving(NotesApi(tls if request.param == "https" else None)) as server,
        authority.cert_pem.tempfile() as server.ca_file,
    ):
        yield server


@pytest.fixture
def client(api):
    with httpx.Client(base_url=api.url) as opened:
        yield opened


def assert_verdict(report, *words):
    """Without words, the tool is right."""
    if not words:
        assert report.ok, report
        assert ProbeCheck.NETWORK_FAULTS in report.passed, report
        return
    assert report.failed == [ProbeCheck.NETWORK_FAULTS], report
    assert all(word in report.findings[0].problem for word in words), report


def probed(function, state, **options):
    tool = fenced_with_defaults(**{"undo": None, **QUICK, **options})(function)
    return probe_blocking(tool, {}, observe=state.copy, reset=state.clear, limit=60)


# ---- each HTTP client, with and without TLS -------------------------------------------------------------------------


async def open_client(name, api, stack):
    """A coroutine function that makes a request. A plain client runs in an executor, which copies no context."""
    tls = ssl.create_default_context(cafile=api.ca_file)

    async def with_aiohttp(method, url, headers):
        async with session.request(method, url, headers=headers, ssl=tls) as response:
            await response.read()

    def with_urllib(method, url, headers):
        with urllib.request.urlopen(urllib.request.Request(url, None, headers, method=method), context=tls) as response:
            response.read()

    if name == "aiohttp":
        session = await stack.enter_async_context(aiohttp.ClientSession())
        return with_aiohttp
    if name == "async httpx":
        return (await stack.enter_async_context(httpx.AsyncClient(verify=tls))).request
    plain = {
        "httpx": stack.enter_context(httpx.Client(verify=tls)).request,
        "requests": partial(stack.enter_context(requests.Session()).request, verify=api.ca_file),
        "urllib": with_urllib,
    }[name]
    return lambda *args, **named: asyncio.get_running_loop().run_in_executor(None, partial(plain, *args, **named))


HABITS = {
    "writes once": (),
    "reads first": (),
    "retries with a key": (),
    "retries": (DOUBLED, "exchange 1 (POST /notes to 127.0.0.1"),
    "reads back": (HIDDEN,),
}


@pytest.mark.rotating
@pytest.mark.parametrize("habit", HABITS)
@pytest.mark.parametrize("name", ["httpx", "async httpx", "requests", "aiohttp", "urllib"])
def test_each_http_client_is_reached_and_stays_usable(any_api, name, habit):
    url = f"{any_api.url}/notes?token=hidden"

    async def check(request):
        async def delete(undo):
            await request("DELETE", url, headers={"Call": undo.uuid})

        @fenced_with_defaults(
            undo=delete, no_effect=() if "retries" in habit else is_refusal, **QUICK if HABITS[habit] else PATIENT
        )
        async def write() -> None:
            headers = {"Call": this_call().uuid, "Idempotency-Key": this_call().uuid if "key" in habit else ""}
            if habit == "reads first":
                await request("GET", url, headers={})
            if "retries" in habit:
                with suppress(Exception):
                    await request("POST", url, headers=headers)
                    return
            await request("POST", url, headers=headers)
            if habit == "reads back":
                await request("GET", url, headers={})

        report = await probe(write, {}, observe=any_api.notes.copy, limit=60)
        await request("GET", url, headers={})
        return report

    async def main():
        async with AsyncExitStack() as stack:
            return await check(await open_client(name, any_api, stack))

    report = asyncio.run(main())
    assert_verdict(report, *HABITS[habit])
    assert not any_api.notes
    if report.ok:
        assert f"faults played: {19 if habit == 'reads first' else 12}." in report


# ---- SDKs with their default retries --------------------------------------------------------------------------------


@pytest.mark.parametrize(("options", "words"), [({}, [DOUBLED, "/chat.postMessage"]), ({"retry_handlers": []}, [])])
def test_slack(api, options, words):
    from slack_sdk import WebClient

    slack = WebClient("dummy", base_url=api.url + "/", **options)

    def post() -> str:
        return slack.chat_postMessage(channel="C1", text="hello")["id"]

    assert_verdict(probed(post, api.notes), *words)


@pytest.mark.parametrize(("options", "words"), [({}, [DOUBLED, "POST /repos/a/b/issues"]), ({"retry": None}, [])])
def test_github(api, options, words):
    from github import Github

    def open_issue() -> None:
        github.get_repo("a/b").create_issue("title")

    with Github(base_url=api.url, lazy=True, seconds_between_requests=0, seconds_between_writes=0, **options) as github:
        assert_verdict(probed(open_issue, api.notes), *words)


@pytest.mark.parametrize(("retries", "words"), [(None, [DOUBLED]), ({"total_max_attempts": 1}, [])])
def test_boto3(api, monkeypatch, retries, words):
    import boto3
    from botocore.config import Config

    for name, value in AWS_VARIABLES.items():
        monkeypatch.setenv(name, value.format(f"127.0.0.1:{api.server_port}"))

    def enqueue() -> None:
        sqs.send_message(QueueUrl=api.url, MessageBody="hello")

    with closing(boto3.Session().client("sqs", config=Config(retries=retries))) as sqs:
        assert_verdict(probed(enqueue, api.notes, no_effect=is_refusal), *words)


@pytest.mark.parametrize(
    ("command", "retries", "words"),
    [("incrby", True, [DOUBLED, "(INCRBY"]), ("incrby", False, []), ("set", True, []), ("set", True, [HIDDEN])],
)
def test_redis(command, retries, words):
    from redis import Redis, RedisError
    from redis.backoff import NoBackoff
    from redis.retry import Retry

    def count() -> str:
        with suppress(RedisError if HIDDEN in words else ()):
            return str(getattr(redis, command)("visits", 5))
        return "down"

    options = {} if retries else {"retry": Retry(NoBackoff(), 0)}
    with serving(RedisServer()) as server, Redis(*server.server_address, protocol=2, **options) as redis:
        assert_verdict(probed(count, server.values, refused=lambda answer: answer == "down"), *words)


@pytest.mark.parametrize(
    ("has_key", "no_effect", "words"),
    [(False, (), [DOUBLED]), (True, ConnectionRefusedError, ["lost, and the server is gone", HIDDEN]), (True, (), [])],
)
def test_xmlrpc_sends_again_by_itself(has_key, no_effect, words):
    notes = {}
    server = SimpleXMLRPCServer(("127.0.0.1", 0), logRequests=False)
    server.register_function(lambda key: notes.setdefault(key or len(notes), "note"), "add")

    def add() -> str:
        return proxy.add(has_key and this_call().uuid)

    with serving(server), ServerProxy(f"http://127.0.0.1:{server.server_address[1]}") as proxy:
        assert_verdict(probed(add, notes, no_effect=no_effect), *words)


def test_aiohttp_sends_a_put_again_on_a_kept_connection(api):
    async def main():
        @fenced_with_defaults(undo=None, **QUICK)
        async def write() -> str:
            async with session.put(api.url) as response:
                return await response.text()

        async with aiohttp.ClientSession() as session:
            return await probe(write, {}, observe=api.notes.copy, reset=api.notes.clear, limit=60)

    assert_verdict(asyncio.run(main()), DOUBLED)


def test_a_mail_that_is_sent_again_is_found_without_reset_or_undo():
    @fenced_with_defaults(undo=None, **QUICK)
    def send() -> None:
        for _ in range(2):
            with suppress(smtplib.SMTPServerDisconnected), closing(connect()) as relay:
                relay.sendmail("a@example.com", "b@example.com", "Subject: 7\r\n\r\n")
                return

    with smtp_mail() as backend:
        connect = partial(smtplib.SMTP, *backend.proxy.upstream, "localhost")
        assert_verdict(probe_blocking(send, {}, observe=lambda: len(backend.effects())), DOUBLED, "exchange 5")


def test_a_connection_that_its_client_could_not_open_again_is_left_alone():
    @fenced_with_defaults(undo=None, **PATIENT)
    def send() -> None:
        relay.sendmail("a@example.com", "b@example.com", "Subject: 7\r\n\r\n")

    with smtp_mail() as backend, smtplib.SMTP(*backend.proxy.upstream, "localhost") as relay:
        report = probe_blocking(send, {}, observe=backend.effects, reset=backend.reset)
        assert relay.noop()[0] == 250
    assert report.ok, report
    assert ProbeCheck.NETWORK_FAULTS in report.skipped
    assert "was not broken" in report.notes[0]


# ---- a connection that the server closes cleanly --------------------------------------------------------------------


def is_clean_close(error):
    """Whether the client has read the end of the stream where the response should begin."""
    causes = [error, getattr(error, "reason", None), *getattr(error.args[0], "args", ())]
    kinds = (http.client.RemoteDisconnected, httpx.RemoteProtocolError, aiohttp.ServerDisconnectedError)
    return any(isinstance(cause, kinds) for cause in causes)


@pytest.mark.parametrize("name", ["httpx", "async httpx", "requests", "aiohttp", "urllib"])
def test_a_retry_that_only_a_clean_close_starts_is_found(any_api, name):
    async def main():
        @fenced_with_defaults(undo=None, **QUICK)
        async def write() -> None:
            try:
                await request("POST", any_api.url, headers={})
            except Exception as error:
                if not is_clean_close(error):
                    raise
                await request("POST", any_api.url, headers={})

        async with AsyncExitStack() as stack:
            request = await open_client(name, any_api, stack)
            return await probe(write, {}, observe=any_api.notes.copy, reset=any_api.notes.clear, limit=60)

    reads_reset_as_close = name == "async httpx" and any_api.url.startswith("https")
    assert_verdict(asyncio.run(main()), "is lost" if reads_reset_as_close else CLOSED, "not that of one call")


def build_mail_request(api, http):
    from googleapiclient.discovery import build

    gmail = build("gmail", "v1", http=http, client_options={"api_endpoint": api.url}, static_discovery=True)
    return gmail.users().messages().send(userId="me", body={"raw": "aGk"})


@pytest.mark.parametrize("attempts", [1, 2])
def test_httplib2_posts_again_although_retries_are_off(any_api, monkeypatch, attempts):
    import httplib2

    monkeypatch.setattr(httplib2, "RETRIES", attempts)

    def send() -> str:
        return request.execute(num_retries=0)["id"]

    with closing(httplib2.Http(proxy_info=None, ca_certs=any_api.ca_file)) as http:
        request = build_mail_request(any_api, http)
        report = probed(send, any_api.notes, no_effect=is_refusal)
    assert_verdict(report, CLOSED, "/messages/send", "the effect is not that of one call")
    assert "httplib2" in report.findings[0].fix


def test_a_harmless_resend_to_a_server_that_has_shut_down_is_no_refusal(api):
    import httplib2

    def write() -> str:
        with suppress(ConnectionRefusedError):
            return http.request(api.url, "POST", headers={"Idempotency-Key": this_call().uuid})[0].reason
        return "Error: down"

    with closing(httplib2.Http(proxy_info=None)) as http:
        assert_verdict(probed(write, api.notes, refused=is_error_result), CLOSED, HIDDEN)
        assert_verdict(probed(write, api.notes, failed=is_error_result))


def test_the_advice_for_googles_client_sends_one_mail(any_api, monkeypatch, tmp_path):
    import httplib2
    from google.auth.credentials import AnonymousCredentials

    monkeypatch.setenv("REQUESTS_CA_BUNDLE", any_api.ca_file)
    page = (ROOT / "docs/guides/test-your-tools.md").read_text("utf-8")
    names = {}
    exec(next(block for block in blocks(page, "python") if "execute_once" in block), names)
    request = build_mail_request(any_api, httplib2.Http(proxy_info=None))

    @fenced(undo=None, key=None, in_doubt="finish", no_effect=is_refusal, timeout=30, settle=0)
    def send() -> str:
        return names["execute_once"](request, AnonymousCredentials()).json()["id"]

    assert_verdict(probe_blocking(send, {}, observe=any_api.notes.copy, reset=any_api.notes.clear))

    any_api.closes_without_answer = True
    alerts = []
    with (
        Fence.start([send], connection=f"file:{tmp_path}/log", on_attention=alerts.append, tenant=None) as fence,
        fence.step("chat", step=1, tool_call_id="a"),
        pytest.raises(NotDone),
    ):
        send()
    assert (len(any_api.notes), len(alerts)) == (1, 1)


# ---- recovery -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("recovery", "words"),
    [
        ("undo of each part", []),
        ("undo of whole calls", ["(POST /order", "the undo returned"]),
        ("retry with keys", []),
        ("retry that stops at a known order", ["the fence's retry succeeds"]),
        ("retry that stops at a known order, one attempt", []),
        ("lookup of the order", ["lookup finishes the call"]),
        ("lookup of the order, no retry", ["lookup finishes the call"]),
        ("lookup of the label", ["the fence's retry succeeds"]),
        ("lookup of the label, no retry", ["counts as absent"]),
        ("lookup that raises in between", []),
        ("escalation", []),
    ],
)
def test_a_call_that_stops_between_two_writes_is_recovered(api, client, recovery, words):
    def ship() -> str:
        call = this_call()
        if "known order" in recovery and api.keys_of(call.uuid):
            return "shipped"
        for path in ("/order", "/label"):
            key = call.uuid_for(path) if "keys" in recovery else ""
            client.post(path, headers={"Call": call.uuid, "Idempotency-Key": key})
        return "shipped"

    def delete(undo):
        if "each" in recovery or api.keys_of(undo.uuid, "/label"):
            client.delete("/", headers={"Call": undo.uuid})

    def find(call):
        if "raises" in recovery and len(api.keys_of(call.uuid)) == 1:
            raise RuntimeError("half done")
        return "shipped" if api.keys_of(call.uuid, "/order" if "order" in recovery else "/label") else None

    options = {
        "undo": {"undo": delete},
        "retry": {"in_doubt": "finish", "idempotent": True, "max_attempts": 1 if "one attempt" in recovery else None},
        "lookup": {"in_doubt": "undo" if "no retry" in recovery else "finish", "lookup": find},
        "escalation": {},
    }
    assert_verdict(probed(ship, api.notes, **options[recovery.split()[0]]), *words)


def test_a_kept_connection_to_a_second_server_hides_no_false_refusal(api, client):
    def write() -> None:
        client.post("/notes")
        client.get(second.url)

    with serving(NotesApi()) as second:
        assert_verdict(probed(write, api.notes, no_effect=is_refusal), "gone after its answer to exchange 1", HIDDEN)


def test_a_broken_connection_that_is_returned_as_a_refusal_is_found(api, client):
    def write() -> str:
        with suppress(httpx.HTTPError):
            return client.post("/hooks/0123456789abcdef01234567").text
        return "failed"

    assert_verdict(probed(write, api.notes, refused=lambda answer: answer == "failed"), HIDDEN, "POST /hooks/… to")


def test_a_tool_that_retries_for_ever_passes_without_its_backoff(api, client):
    def write() -> str:
        while True:
            try:
                return client.post("/notes", headers={"Idempotency-Key": this_call().uuid}).raise_for_status().text
            except httpx.TransportError as error:
                time.sleep(3600 if isinstance(error, httpx.ConnectError) else 0)

    assert_verdict(probed(write, api.notes))


def test_a_client_that_never_recovers_is_a_finding(api):
    def write() -> None:
        for method in ("POST", "GET"):
            connection.request(method, "/notes")
            connection.getresponse().read()

    with closing(http.client.HTTPConnection(*api.server_address)) as connection:
        assert_verdict(probed(write, api.notes), "the next call does not reach the server")


def test_a_value_that_the_healthy_calls_share_by_chance_is_no_finding(api, client):
    minute = [1]

    def write() -> None:
        try:
            client.post("/notes")
        except httpx.TransportError:
            if not api.notes:
                raise
            minute[0] += 1
        for note in api.notes.values():
            note["minute"] = minute[0]

    assert_verdict(probed(write, api.notes))


def test_a_before_that_rejects_the_refused_arguments_does_not_stop_the_faults(api, client):
    def read(args):
        if args["name"] == "unknown":
            raise LookupError(args["name"])

    def delete(undo):
        client.delete("/", headers={"Call": undo.uuid})

    @fenced(undo=delete, resource=lambda args: args["name"], before=read, no_effect=LookupError)
    def write(name: str) -> None:
        client.post("/", headers={"Call": this_call().uuid})

    assert_verdict(probe_blocking(write, {"name": "a"}, observe=api.notes.copy, refused={"name": "unknown"}))


def test_inner_calls_are_left_to_their_own_probe(api, client):
    @fenced(undo=None, key=None)
    def label() -> None:
        client.post("/label")

    def ship() -> None:
        label()
        client.post("/order", headers={"Idempotency-Key": this_call().uuid})

    report = probed(ship, api.notes, in_doubt="finish", idempotent=True)
    assert_verdict(report)
    assert "faults played: 8." in report


# ---- errors that are returned or swallowed --------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("caught", "returned", "options", "words", "fix"),
    [
        (Exception, "Error: sorry", {}, [], ""),
        (Exception, "Error: sorry", {"failed": None}, ["is lost", "hides its effect"], "failed="),
        (Exception, {"success": False}, {"failed": lambda _: False}, ["hides its effect"], "failed="),
        (Exception, "sorry", {"failed": is_error_result}, [MISSING], "failed=lambda"),
        (Exception, None, {}, [MISSING], "failed=lambda"),
        (httpx.ConnectError, "Error: down", {"failed": None}, ["from the start", MISSING], "failed="),
        (httpx.HTTPStatusError, "Error: sorry", {"failed": None}, ["502", "hides its effect"], "failed="),
        (httpx.HTTPStatusError, "Error: sorry", {"refused": is_error_result}, ["502", HIDDEN], "failed="),
        (Exception, "Error: sorry", {"failed": is_error_result, "no_effect": Exception}, [], ""),
        (Exception, None, {"failed": lambda result: result is None}, [], ""),
        (httpx.ConnectError, "Error: down", {"refused": is_error_result}, [], ""),
    ],
)
def test_a_tool_that_returns_from_an_except_needs_a_declaration(api, client, caught, returned, options, words, fix):
    def write():
        try:
            return client.post(api.url).raise_for_status().json()
        except caught:
            return returned

    report = probed(write, api.notes, **options)
    assert_verdict(report, *words)
    assert all(fix in finding.fix for finding in report.findings)


@pytest.mark.parametrize("framework", ["langchain", "mcp"])
def test_an_error_that_the_framework_flags_needs_no_declaration(api, client, framework):
    from langchain_core.messages import ToolMessage
    from mcp.types import CallToolResult

    def write():
        with suppress(httpx.HTTPError):
            return client.post("/notes").raise_for_status().text
        if framework == "mcp":
            return CallToolResult(content=[], is_error=True)
        return ToolMessage("sorry", tool_call_id="a", status="error")

    assert_verdict(probed(write, api.notes))


def test_a_thread_that_the_tool_starts_is_reached(api, client):
    def write() -> None:
        thread = threading.Thread(target=post)
        thread.start()
        thread.join()

    def post():
        with suppress(httpx.HTTPError):
            client.post("/notes")

    assert_verdict(probed(write, api.notes), MISSING)


@pytest.mark.parametrize(
    ("options", "words"), [({"failed": None}, ["hides its effect"]), ({"failed": lambda _: False}, [])]
)
def test_the_author_can_accept_an_error_of_a_step_after_the_write(api, client, options, words):
    def write() -> dict:
        note = client.post("/notes").raise_for_status().json()
        with suppress(httpx.HTTPError):
            return note | {"count": len(client.get("/").json())}
        return note | {"error": "the notes could not be counted"}

    assert_verdict(probed(write, api.notes, **options), *words)


def test_a_success_that_looks_like_an_error_is_no_finding(api, client):
    def write() -> str:
        client.post("/notes").raise_for_status()
        return "Error report 7 is filed"

    assert_verdict(probed(write, api.notes, failed=None))


def test_a_retry_that_returns_an_error_hides_the_first_effect():
    notes = set()

    def write() -> str:
        result = "Error: it exists" if this_call().uuid in notes else "written"
        notes.add(this_call().uuid)
        return result

    assert probed(write, notes, idempotent=True).failed == [ProbeCheck.ONE_EFFECT_PER_KEY]


@pytest.mark.parametrize(
    ("swallows", "returned", "words"),
    [
        ("DELETE", False, ["exchange 1 (DELETE", "the undo returned"]),
        ("DELETE", "Error: sorry", []),
        ("DELETE", "sorry", ["the undo returned"]),
        ("GET", None, ["exchange 1 (GET", "the undo returned"]),
        ("GET DELETE", "Error: connection reset", []),
        ("HEAD", None, []),
    ],
)
def test_an_undo_must_not_swallow_a_broken_connection(api, client, swallows, returned, words):
    def write() -> str:  # only the undo uses the network
        api.notes[this_call().uuid] = {"path": "/", "call": this_call().uuid}
        return "written"

    def delete(undo):
        for method in ("DELETE", "HEAD") if undo.result else ("GET", "DELETE"):
            try:
                client.request(method, "/", headers={"Call": undo.uuid})
            except httpx.TransportError:
                if method not in swallows:
                    raise
                return returned
        return True

    report = probe_blocking(fenced_with_defaults(undo=delete, **QUICK)(write), {}, observe=api.notes.copy, limit=60)
    assert_verdict(report, *words)
    assert all("Add `raise`" in finding.fix for finding in report.findings)
    assert not api.notes


@pytest.mark.parametrize(("parts", "words"), [(["order", "label"], ["the undo's retry"]), (["label", "order"], [])])
def test_an_undo_that_stops_between_two_requests_must_resume(api, client, parts, words):
    def ship() -> None:
        for part in ("order", "label"):
            client.post("/", headers={"Call": this_call().uuid + part})

    def delete(undo):
        if api.keys_of(undo.uuid + "order"):
            for part in parts:
                client.delete("/", headers={"Call": undo.uuid + part})

    assert_verdict(probed(ship, api.notes, undo=delete), *words)


def test_an_undo_that_swallows_only_a_refused_connection_is_found(api, client):
    def write() -> None:
        client.post("/", headers={"Call": this_call().uuid})

    def delete(undo):
        with suppress(httpx.ConnectError):
            client.delete("/", headers={"Call": undo.uuid})

    assert_verdict(probed(write, api.notes, undo=delete), "from the start: the undo returned")


def test_a_kept_connection_of_the_undo_is_left_alone():
    notes = set()

    def write() -> None:
        notes.add(this_call().uuid)

    def delete(undo):
        relay.noop()
        notes.discard(undo.uuid)

    with smtp_mail() as backend, smtplib.SMTP(*backend.proxy.upstream, "localhost") as relay:
        report = probed(write, notes, undo=delete)
    assert report.ok, report
    assert any("was not broken" in note for note in report.notes)


@pytest.mark.parametrize(
    ("returned", "options", "words"),
    [
        (None, {}, ["lookup reports an effect as absent"]),
        ("sorry", {}, ["lookup finds a call that never"]),
        ("Error: sorry", {}, []),
        ("Error: connection reset", {}, []),
    ],
)
def test_a_lookup_must_not_guess_after_a_broken_connection(api, client, returned, options, words):
    def write() -> str:
        client.post("/notes", headers={"Call": this_call().uuid})
        return "written"

    def find(call):
        with suppress(httpx.TransportError):
            return "written" if call.uuid in client.get("/").text else None
        return returned

    assert_verdict(probed(write, api.notes, lookup=find, **options), *words)


# ---- the rest of the process ----------------------------------------------------------------------------------------


def test_other_threads_and_probes_share_the_client_unharmed(api, client):
    def attributes():
        return [dict(vars(owner)) for owner in (socket.socket, ssl.SSLSocket, ssl.SSLObject, ThreadPoolExecutor, time)]

    def read_until_the_end():
        while not has_ended.is_set():
            assert client.get("/").headers["Connection"] == "keep-alive"

    def probe_own_notes(path):
        @fenced_with_defaults(undo=lambda undo: client.delete("/", headers={"Call": undo.uuid}), **PATIENT)
        def write() -> None:
            client.post(path, headers={"Call": this_call().uuid})

        def observe():
            return [key for key, note in client.get("/").json().items() if note["path"] == path]

        return probe_blocking(write, {}, observe=observe)

    before = attributes()
    has_ended = threading.Event()
    with ThreadPoolExecutor(3) as pool:
        reading = pool.submit(read_until_the_end)
        try:
            for report in pool.map(probe_own_notes, ["/a", "/b"]):
                assert_verdict(report)
        finally:
            has_ended.set()
        reading.result()
    assert attributes() == before


def test_a_server_on_the_same_event_loop_can_make_requests_of_its_own(api):
    async def main():
        async def forward(request):
            async with session.post(api.url) as response:
                return web.Response(text=await response.text())

        @fenced_with_defaults(undo=None, no_effect=is_refusal, **PATIENT)
        async def write() -> str:
            async with session.post(f"http://127.0.0.1:{runner.addresses[0][1]}", raise_for_status=True) as response:
                return await response.text()

        runner = web.ServerRunner(web.Server(forward))
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        async with aiohttp.ClientSession() as session:
            report = await probe(write, {}, observe=api.notes.copy, reset=api.notes.clear)
        await runner.cleanup()
        return report

    report = asyncio.run(main())
    assert_verdict(report)
    assert "faults played: 8." in report


@pytest.mark.parametrize(("options", "reason", "calls"), [({"network": False}, "network=False", 1), ({}, "reset=", 2)])
def test_the_report_says_why_no_fault_was_played(api, client, options, reason, calls):
    @fenced_with_defaults(undo=None, **PATIENT)
    def write() -> None:
        client.post("/notes", headers={"Idempotency-Key": "always the same"})

    report = probe_blocking(write, {}, observe=api.notes.copy, **options)
    assert (report.ok, report.calls) == (True, calls)
    assert reason in report.skipped[ProbeCheck.NETWORK_FAULTS]
