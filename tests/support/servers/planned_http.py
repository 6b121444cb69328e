"""An HTTP server on loopback that answers by a plan, and one request to it by each HTTP library."""

import asyncio
import json
import threading
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx
import pytest
import requests

from epochfence.clients.tool_errors.classification import classify


class Handler(BaseHTTPRequestHandler):
    """Each request takes the next plan, and the last plan stays: a fault, (status, JSON, headers), or a function."""

    def do_POST(self):
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        plans = self.server.plans
        plan = plans.pop(0) if plans[1:] else plans[0]
        if callable(plan):
            plan = plan(self)
        if plan == "hang":
            self.rfile.read()
        elif plan == "garbage":
            self.wfile.write(b"no HTTP\r\n\r\n")
        elif plan == "crash":
            self.server.shutdown()
            self.server.socket.close()
        elif plan != "cut":
            status, body, headers = plan
            data = json.dumps(body).encode()
            self.send_response(status)
            for name, value in {"Content-Length": len(data), "Content-Type": "application/json", **headers}.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(data)

    do_GET = do_PUT = do_DELETE = do_POST  # noqa: N815

    def log_message(self, *_):
        pass


def answer(status, body="the date is in the past", **headers):
    return status, body, {name.replace("_", "-"): value for name, value in headers.items()}


@pytest.fixture
def serve(monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()

        def with_plans(*plans):
            server.plans = list(plans)
            return f"http://127.0.0.1:{server.server_port}"

        yield with_plans
        server.shutdown()


def raised_by(function, *args, **named):
    with pytest.raises(Exception) as raised:  # noqa: PT011
        function(*args, **named)
    return raised.value


def kind_of(function, *args, **named):
    return classify(raised_by(function, *args, **named)).kind


def by_httpx(url, timeout=60, connect_timeout=60):
    httpx.post(
        url, timeout=httpx.Timeout(60, read=timeout, connect=connect_timeout), follow_redirects=True
    ).raise_for_status()


def by_httpx2(url, timeout=60, connect_timeout=60):
    import httpx2

    async def post():
        timeouts = httpx2.Timeout(60, read=timeout, connect=connect_timeout)
        async with httpx2.AsyncClient(timeout=timeouts, follow_redirects=True) as client:
            (await client.post(url)).raise_for_status()

    asyncio.run(post())


def by_requests(url, timeout=60, connect_timeout=60):
    requests.post(url, timeout=(connect_timeout, timeout)).raise_for_status()


def by_urllib(url, timeout=60, connect_timeout=60):
    urllib.request.urlopen(url, b"", min(timeout, connect_timeout))


def by_aiohttp(url, timeout=60, method="POST", connect_timeout=60):
    import aiohttp

    async def send():
        async with aiohttp.ClientSession(
            timeout=aiohttp.ClientTimeout(sock_read=timeout, sock_connect=connect_timeout)
        ) as client:
            (await client.request(method, url)).raise_for_status()

    asyncio.run(send())
