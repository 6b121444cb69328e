"""Public MCP servers whose API fails: the backend must agree with what the client and the operator are told."""

import json
import subprocess

import pytest

from tests.support.mcp_peers.api_backend import ApiBackend, Fault
from tests.support.mcp_peers.api_servers import NAME, SERVERS, create_fence
from tests.support.mcp_peers.mcp_client import words
from tests.support.processes.verbs import command_line, environment
from tests.support.waiting import until

pytestmark = pytest.mark.integration

WITH_UNDO = [name for name, server in SERVERS.items() if server.undo]
WRITE_FAULTS = {
    "lost-answer": Fault(None, is_applied=True),
    "502-after-write": Fault(502, is_applied=True),
    "429": Fault(429),
    "refusal": Fault(400),
}
HELPER_FAULTS = {"cut": Fault(None), "502": Fault(502), "429": Fault(429), "403": Fault(403)}
READS = {
    "notion": "API-post-search",
    "gitlab": 'list_labels {"project_id": "1"}',
    "openapi": 'get-label {"id": "launch"}',
}
FINISH = 'in_doubt = "finish"\n'


@pytest.fixture
def backend():
    with ApiBackend() as running:
        yield running


def call(client, server):
    """Call the tool, and return what a model concludes: "done", "not done" or "unknown"."""
    text = "was not started"
    while "was not started" in text:  # a new daemon may not have opened its log yet
        answer = client.answer(client.begin(server.tool, **server.arguments))
        text = answer["error"]["message"] if "error" in answer else words(answer["result"])
    print(text)
    if any(phrase in text for phrase in ("not known", "in doubt", "has not said")):
        return "unknown"
    return "done" if f'"{NAME}"' in text else "not done"


def run(fence, *arguments):
    variables = environment() | fence.variables
    return subprocess.run(command_line(*arguments), env=variables, capture_output=True, timeout=90, check=False).stdout


def find_call(fence):
    return json.loads(run(fence, "audit", "find", "--since", "1h", "--json").splitlines()[0])


@pytest.mark.rotating(one_in=8, each="name")
@pytest.mark.parametrize("mode", ["finish", "undo"])
@pytest.mark.parametrize("fault", WRITE_FAULTS)
@pytest.mark.parametrize("name", SERVERS)
def test_a_failed_write_is_in_doubt_unless_it_was_refused(tmp_path, backend, name, fault, mode):
    server = SERVERS[name]
    keys = FINISH if mode == "finish" else server.undo + 'key = "$.arguments"\n'
    if mode == "undo" and "harmless" not in server.server_keys:
        keys += 'harmless = "400|429|Bad Request|Too Many Requests|Rate Limit"\n'
    backend.faults["create"].append(WRITE_FAULTS[fault])
    with create_fence(tmp_path, server, backend, keys) as fence, fence.client() as client:
        first = call(client, server)
        if WRITE_FAULTS[fault].is_applied:
            assert first == "unknown"
        else:
            if mode == "finish" and "harmless" not in server.server_keys:  # nothing proves that it was refused
                assert call(client, server) == "not done"
            assert (first, call(client, server)) == ("not done", "done")
        assert list(backend.objects.values()) == [NAME]


@pytest.mark.rotating(one_in=6)
@pytest.mark.parametrize("fault", HELPER_FAULTS)
@pytest.mark.parametrize("name", WITH_UNDO)
def test_a_failed_undo_is_repeated_before_the_call_reads_undone(tmp_path, backend, name, fault):
    server = SERVERS[name]
    backend.faults["delete"].append(HELPER_FAULTS[fault])
    with create_fence(tmp_path, server, backend, server.undo) as fence, fence.client() as client:
        assert call(client, server) == "done"
        run(fence, "undo", find_call(fence)["call_id"], "--apply")
        until(lambda: find_call(fence)["outcome"] == "undone", "the undo", 60)
        assert (backend.objects, backend.faults["delete"]) == ({}, [])


@pytest.mark.rotating(one_in=6)
@pytest.mark.parametrize("is_written", [True, False], ids=["written", "not-written"])
@pytest.mark.parametrize("fault", ["429", "cut"])
@pytest.mark.parametrize("name", WITH_UNDO)
def test_a_failed_lookup_proves_nothing(tmp_path, backend, name, fault, is_written):
    server = SERVERS[name]
    keys = FINISH + 'timeout_s = 3\ndoubtful = "50[24]|[Tt]imeout"\n' + server.lookup
    with create_fence(tmp_path, server, backend, keys) as fence, fence.client() as client:
        backend.faults["create"].append(Fault(504, is_applied=is_written))
        backend.faults["read"].append(HELPER_FAULTS[fault])
        assert call(client, server) in ("unknown", "done" if is_written else "not done")
        until(lambda: bool(backend.objects) or call(client, server) == "done", "a retry", 60)
        until(lambda: "open calls: 0" in fence.verb("status").stdout, "the lookup", 60)
        assert (list(backend.objects.values()), backend.faults["read"]) == ([NAME], [])


def probe(folder, backend, name, server):
    with create_fence(folder, server, backend, server.undo) as fence:
        probed = fence.verb("probe", server.tool, json.dumps(server.arguments), "--read", READS[name], "--apply")
    print(probed.stdout, probed.stderr)
    assert backend.objects == {}
    return probed.returncode, " ".join(probed.stdout.split())


@pytest.mark.rotating(one_in=3)
@pytest.mark.parametrize("name", WITH_UNDO)
def test_the_probe_passes_the_manual_s_config(tmp_path, backend, name):
    code, report = probe(tmp_path, backend, name, SERVERS[name])
    assert code == 0
    assert "network-faults" in report.partition("passed:")[2].partition("not run:")[0]


@pytest.mark.rotating(one_in=4)
@pytest.mark.parametrize(
    ("name", "changes", "finding"),
    [
        (
            "notion",
            {"server_keys": "failed = false\n"},
            "counts as a success, but the effect is missing. Add failed = '^",
        ),
        ("notion", {"server_keys": 'failed = false\nenv = { NO_PROXY = "*" }\n'}, "for a made-up object"),
        ("openapi", {"server_keys": 'harmless = "request failed"\n'}, "counts as no effect, but can hide a write"),
        (
            "gitlab",
            {"undo": SERVERS["gitlab"].undo.replace("404", "error")},
            "counts as undone, but the effect remains",
        ),
    ],
    ids=["success", "without-network", "hidden-write", "swallowing-undo"],
)
def test_the_probe_fails_a_config_that_misreads_errors(tmp_path, backend, name, changes, finding):
    code, report = probe(tmp_path, backend, name, SERVERS[name]._replace(**changes))
    assert code == 1
    assert finding in report
