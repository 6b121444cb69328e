"""httpx and requests, with transports that call the shop in this process."""

import asyncio
import io
import json
from typing import Any

import httpx
import requests
import urllib3

from tests.support.releases.table.shop import Shop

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
