"""HTTP clients, with transports that call the shop in this process."""

import asyncio
import http.client
import io
import json
import urllib.request
from typing import Any

import httpx
import requests
import urllib3
from twilio.base.client_base import ClientBase
from twilio.base.domain import Domain
from twilio.base.version import Version
from twilio.http.http_client import TwilioHttpClient

from tests.support.compatibility.shop import Shop

URL = "http://shop.test"


def httpx_client(shop: Shop) -> httpx.AsyncClient:
    async def handle(request: httpx.Request) -> httpx.Response:
        try:
            reply = await shop.handle(request.method, request.url.path, request.headers)
        except ConnectionRefusedError as error:
            raise httpx.ConnectError("connection refused") from error
        except ConnectionResetError as error:
            raise httpx.ReadError("connection reset") from error
        except TimeoutError as error:
            raise httpx.ReadTimeout("timed out") from error
        return httpx.Response(reply.status, headers=reply.headers, json=reply.body)

    return httpx.AsyncClient(transport=httpx.MockTransport(handle), trust_env=False)


def requests_session(shop: Shop, loop: asyncio.AbstractEventLoop) -> requests.Session:
    """Only the exchange is replaced, so urllib3 and requests wrap its errors as they do a socket's."""

    class Pool(urllib3.HTTPConnectionPool):
        def _make_request(self, connection: Any, method: str, url: str, **options: Any) -> urllib3.HTTPResponse:
            try:
                reply = asyncio.run_coroutine_threadsafe(shop.handle(method, url, options["headers"]), loop).result()
            except ConnectionRefusedError as error:
                raise urllib3.exceptions.NewConnectionError(connection, "connection refused") from error
            except TimeoutError as error:
                raise urllib3.exceptions.ReadTimeoutError(self, url, "timed out") from error
            body = io.BytesIO(json.dumps(reply.body).encode())
            retries = options["retries"]
            return urllib3.HTTPResponse(body, reply.headers, reply.status, preload_content=False, retries=retries)

    session = requests.Session()
    session.trust_env = False
    session.get_adapter(URL).poolmanager.pool_classes_by_scheme = {"http": Pool}
    return session


def http_connection(shop: Shop, loop: asyncio.AbstractEventLoop) -> http.client.HTTPConnection:
    """Only the socket is replaced. As on a real one, a refusal shows when sending, and a loss when reading."""

    class Socket:
        def sendall(self, request: bytes) -> None:
            stream = io.BytesIO(request)
            method, path, _ = stream.readline().decode().split()
            headers = http.client.parse_headers(stream)
            self.exchange = asyncio.run_coroutine_threadsafe(shop.handle(method, path, headers), loop)
            if isinstance(self.exchange.exception(), ConnectionRefusedError):
                raise ConnectionRefusedError

        def makefile(self, mode: str) -> io.BufferedReader:
            if isinstance(self.exchange.exception(), ConnectionResetError):
                return io.BufferedReader(io.BytesIO())
            reply = self.exchange.result()
            return io.BufferedReader(io.BytesIO(f"HTTP/1.0 {reply.status}\r\n\r\n{json.dumps(reply.body)}".encode()))

        def close(self) -> None:
            pass

    connection = http.client.HTTPConnection("shop.test")
    connection.sock = Socket()
    return connection


def urllib_opener(shop: Shop, loop: asyncio.AbstractEventLoop) -> urllib.request.OpenerDirector:
    """`build_opener` would also load the system's certificates and proxies."""

    class Handler(urllib.request.HTTPHandler):
        def http_open(self, request: urllib.request.Request) -> http.client.HTTPResponse:
            return self.do_open(lambda host, timeout: http_connection(shop, loop), request)

    opener = urllib.request.OpenerDirector()
    for handler in (Handler, urllib.request.HTTPErrorProcessor, urllib.request.HTTPDefaultErrorHandler):
        opener.add_handler(handler())
    return opener


def twilio_api(shop: Shop, loop: asyncio.AbstractEventLoop) -> Version:
    """The layer of the SDK below its generated resources, which sends each request and raises its errors."""
    transport = TwilioHttpClient()
    transport.session = requests_session(shop, loop)
    return Version(Domain(ClientBase("ACdummy", "dummy", http_client=transport), URL), "items")
