"""However a session ends, its client gets an error. One without a token learns nothing of the config from it."""

import asyncio
import json
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx2
import pytest

from epochfence.mcp_proxy.transport import messages, url_server
from epochfence.mcp_proxy.transport.listen import ListenerApp
from tests.support.mcp_peers.mcp_client import Fence, log_in_file

SERVER = """
import json, sys
for request in map(json.loads, sys.stdin):
    if request["method"] == "resources/read":
        sys.exit(request["params"]["code"])
    if "id" in request:
        tools = [{"name": name, "inputSchema": {"required": True}} for name in ("put", "delete")]
        print(json.dumps({"id": request["id"], "result": {"tools": tools}}), flush=True)
"""
BUG = """
import sys
if "epochfence.mcp_proxy.daemon" in " ".join(sys.orig_argv):
    from epochfence.mcp_proxy.transport.session import Session
    def fail(*_):
        raise KeyError("private")
    Session.{} = fail
"""


def create_fence(folder):
    tables = '[tools.put]\nundo = "delete"\n'
    return Fence(folder, tables, server=[sys.executable, "-c", SERVER], **log_in_file(folder))


def test_a_server_that_exits_leaves_no_request_unanswered(tmp_path):
    with create_fence(tmp_path) as fence:
        for code in (0, 3):
            with fence.client() as client:
                assert len(client.result(client.ask("tools/list"))["tools"]) == 2
                error = client.answer(client.ask("resources/read", code=code))["error"]
                assert "the server has ended" in error["message"]
                assert (client.leave(), len(client.messages())) == (1, 3)
        assert b"the server has ended with exit code 3" in client.errors


@pytest.mark.parametrize("broken", ["_record_listed_tools", "_register_request"], ids=["from-server", "from-client"])
def test_a_bug_in_the_relay_reaches_the_client_and_the_log(tmp_path, monkeypatch, broken):
    (tmp_path / "sitecustomize.py").write_text(BUG.format(broken))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with create_fence(tmp_path) as fence, fence.client() as client:
        assert "the proxy has failed (KeyError)" in client.answer(client.ask("tools/list"))["error"]["message"]
        assert client.leave() == 1
    logged = next(tmp_path.rglob("keeper.log")).read_text()
    assert b"keeper.log" in client.errors
    assert "session.py" in logged
    assert "private" not in logged


def test_a_failure_of_the_http_library_answers_the_open_requests(monkeypatch, locked_url):
    monkeypatch.setattr(url_server, "streamable_http_client", None)

    async def ping():
        server = url_server.UrlServer(locked_url, {})
        await server.start()
        await server.send(messages.to_line(messages.build_request(1, "ping", {})))
        return [json.loads(line)["error"]["message"] async for line in server.lines()]

    assert asyncio.run(ping()) == ["the session has ended (TypeError)"]


@pytest.fixture
def locked_url():
    class Unauthorized(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            self.send_error(401)

    with ThreadingHTTPServer(("127.0.0.1", 0), Unauthorized) as server:
        threading.Thread(target=server.serve_forever, args=[0.02]).start()
        yield f"http://127.0.0.1:{server.server_port}/mcp"
        server.shutdown()


@pytest.mark.parametrize(
    ("tables", "method", "told"),
    [
        ("[tools.salary]\ntimeout = 5", "tools/list", "The reason is in its log"),
        ('headers = { X-Key = "${salary}" }', "tools/list", "The reason is in its log"),
        ('env = { KEY = "${salary}" }', "tools/list", "The reason is in its log"),
        ('[tools.pay]\nkey = "$.arguments.salary"', "tools/call", "requires a token"),
    ],
)
def test_a_client_without_a_token_learns_nothing_of_the_config(tmp_path, monkeypatch, locked_url, tables, method, told):
    async def post(app):
        request = messages.build_request(1, method, {"name": "pay", "_meta": messages.PROXY_SENDER_META})
        headers = {"MCP-Protocol-Version": "2026-07-28", "Mcp-Method": method, "Mcp-Name": "pay"}
        headers["Accept"] = "application/json, text/event-stream"
        async with httpx2.AsyncClient(transport=httpx2.ASGITransport(app)) as http:
            response = await http.post("http://127.0.0.1/mcp", json=request, headers=headers)
        app.close()
        return response.text

    with Fence(tmp_path, tables, url=None if "env" in tables else locked_url, **log_in_file(tmp_path)) as fence:
        for name, value in fence.variables.items():
            monkeypatch.setenv(name, value)
        text = asyncio.run(post(ListenerApp(fence.config, "127.0.0.1", token=None)))
    assert told in text
    assert "salary" not in text
    assert "fence.toml" not in text
