"""Send one POST request, and tell a connection that was never made from any other failure.

Only the first proves that the tool did not run. So nothing here may send a request twice: redirects are not followed,
and aiohttp repeats only the methods that HTTP calls idempotent, which POST is not.
"""

import math
import ssl
from http import HTTPStatus
from typing import NamedTuple

import aiohttp

from epochfence.errors import PortableError

MAX_ANSWER_BYTES = 2**20
_MAX_HEADER_BYTES = 2**16
_KEEP_ALIVE_S = 1.0
"""Well below servers' idle limits (Node's is 5 s). A request on a connection that is being closed ends in doubt."""


class NotConnectedError(PortableError):
    """No byte of the request was sent."""


class NoAnswerError(PortableError):
    """The request may have arrived, but no valid answer came."""


class AnswerTooLargeError(PortableError):
    """The body is longer than any that the log takes."""


class Answer(NamedTuple):
    status: int
    body: bytes

    @property
    def is_success(self) -> bool:
        return HTTPStatus.OK <= self.status < HTTPStatus.MULTIPLE_CHOICES


class Sender:
    """Its errors name only the class of aiohttp's, whose texts repeat the URL with any secret in it."""

    def __init__(self) -> None:
        tls = ssl.create_default_context()
        self._reusing = _open_session(aiohttp.TCPConnector(ssl=tls, limit=0, keepalive_timeout=_KEEP_ALIVE_S))
        self._one_shot = _open_session(aiohttp.TCPConnector(ssl=tls, limit=0, force_close=True))

    async def post(
        self, url: str, body: bytes, headers: dict[str, str], connect_timeout_s: float, *, may_reuse_connection: bool
    ) -> Answer:
        session = self._reusing if may_reuse_connection else self._one_shot
        timeout = aiohttp.ClientTimeout(connect=connect_timeout_s, ceil_threshold=math.inf)  # it would round up
        try:
            async with session.post(url, data=body, headers=headers, timeout=timeout, allow_redirects=False) as answer:
                return Answer(answer.status, await _read_body(answer))
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
            raise NotConnectedError(type(error).__name__) from None
        except aiohttp.ClientError as error:
            raise NoAnswerError(type(error).__name__) from None

    async def aclose(self) -> None:
        await self._reusing.close()
        await self._one_shot.close()


def _open_session(connector: aiohttp.TCPConnector) -> aiohttp.ClientSession:
    return aiohttp.ClientSession(
        connector=connector,
        cookie_jar=aiohttp.DummyCookieJar(),  # one tenant's cookie must not go out with another's call
        skip_auto_headers=("Accept", "Accept-Encoding"),
        max_field_size=_MAX_HEADER_BYTES,
    )


async def _read_body(response: aiohttp.ClientResponse) -> bytes:
    body = bytearray()
    async for chunk in response.content.iter_any():
        body += chunk
        if len(body) > MAX_ANSWER_BYTES:
            raise AnswerTooLargeError(f"the answer has more than {MAX_ANSWER_BYTES:,} bytes")
    return bytes(body)
