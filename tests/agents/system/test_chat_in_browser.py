"""examples/agents/gradio_chat.py in Chromium, with OpenAI's SDK on a local server and a log in a file."""

import json
import re
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from uuid import uuid4

import pytest

from tests.support.logs.file_log import end_processors
from tests.support.processes.browser import tab
from tests.support.processes.verbs import ROOT, environment

pytestmark = pytest.mark.rotating(files="frameworks and servers")


class Provider(BaseHTTPRequestHandler):
    """Its model books the seat that the user names. It holds its reply back if the user says "slowly"."""

    def do_POST(self):
        messages = json.loads(self.rfile.read(int(self.headers["content-length"])))["messages"]
        self.server.requests.append(messages)
        request = next(one["content"] for one in reversed(messages) if one["role"] == "user")
        reply = {"content": f"Reply {len(self.server.requests)}: {messages[-1]['content']}"}
        if messages[-1]["role"] == "user":
            call = {"name": "book", "arguments": json.dumps({"seat": int(request.split()[1])})}
            reply = {"tool_calls": [{"id": uuid4().hex, "type": "function", "function": call}]}
        elif "slowly" in request:
            self.server.is_holding.set()
            self.rfile.read()  # until the client gives up
            return
        self.send_response(200)
        self.send_header("content-type", "application/json")
        self.end_headers()
        body = {"id": uuid4().hex, "choices": [{"message": {"role": "assistant", **reply}}]}
        self.wfile.write(json.dumps(body).encode())


@pytest.fixture
def provider():
    with ThreadingHTTPServer(("127.0.0.1", 0), Provider) as server:
        server.requests = []
        server.is_holding = threading.Event()
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def address(tmp_path, provider):
    log = tmp_path / "chat.epochfence"
    variables = environment() | {
        "EPOCHFENCE_LOG": f"file:{log}",
        "OPENAI_API_KEY": "none",
        "OPENAI_BASE_URL": f"http://127.0.0.1:{provider.server_port}",
        "GRADIO_ANALYTICS_ENABLED": "False",
        "HF_HUB_OFFLINE": "1",
    }
    command = [sys.executable, "-u", ROOT / "examples/agents/gradio_chat.py"]
    with subprocess.Popen(command, cwd=tmp_path, env=variables, stdout=subprocess.PIPE, text=True) as app:
        try:
            yield next(found[0] for line in app.stdout if (found := re.search(r"http://127\S+", line)))
        finally:
            app.kill()
            end_processors(log)


def test_the_bookings_follow_the_buttons(tmp_path, provider, address):
    def send(text):
        page.get_by_test_id("textbox").fill(text)
        page.locator("button.submit-button").click()

    def read_bookings_after(reply):
        page.get_by_text(reply).wait_for()
        page.locator("button.submit-button").wait_for()
        return sorted(int(booking.read_text()) for booking in (tmp_path / "bookings").iterdir())

    with tab() as page:
        page.set_default_timeout(60_000)
        page.goto(address)
        send("Seat 1")
        assert read_bookings_after("Reply 2: seat 1 is yours") == [1]

        page.get_by_label("Retry").click()
        assert read_bookings_after("Reply 3: seat 1 is yours") == [1]

        send("Seat 2 slowly")
        page.get_by_text("No reply yet").wait_for()
        assert provider.is_holding.wait(60)
        page.locator("button.stop-button").click()
        send("Seat 3")
        assert read_bookings_after("seat 3 is yours") == [1, 2, 3]
        assert "seat 2 is yours" in str(provider.requests[-1])

        page.get_by_label("Edit", exact=True).nth(1).click()
        page.get_by_role("log").locator("textarea").fill("Seat 4")
        page.get_by_role("log").get_by_label("Submit").click()
        assert read_bookings_after("seat 4 is yours") == [1, 4]
        page.screenshot(path=tmp_path / "chat.png")

        page.get_by_label("Clear").click()
        page.get_by_text("seat 4 is yours").wait_for(state="detached")
        send("Seat 5")
        assert read_bookings_after("seat 5 is yours") == [1, 4, 5]
