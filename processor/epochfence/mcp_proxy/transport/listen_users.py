"""Behind `--listen`, each client's own token passes through to a server behind a URL.

The server alone judges a token. This module asks it, tells the users apart, and shows clients where to sign in. Needs
`epochfence[mcp-http]`.
"""

import re
import time
from contextlib import suppress
from typing import Any, Final
from urllib.parse import urljoin, urlsplit

from epochfence.errors import extra
from epochfence.mcp_proxy.transport.listen_link import User, json_response, refusal
from epochfence.mcp_proxy.transport.listen_sessions import SESSION_HEADER
from epochfence.mcp_proxy.transport.messages import OURSELVES, SENDER_KEYS, TRANSPORT_ERROR, protocol_error
from epochfence.mcp_proxy.transport.token_owners import claims_of, digest, user_in
from epochfence.mcp_proxy.transport.url_exchange import certificates
from epochfence.system.bounded_dict import BoundedDict

with extra("mcp-http"):
    import httpx2
    from starlette.responses import Response

METADATA_PATH: Final = "/.well-known/oauth-protected-resource"
TRUSTED_S = 300.0
"""After this time the server is asked again about a token. The fence answers a repeated call without the server."""
_TOKENS = 10_000
_ANSWER_S = 30.0
_METADATA: Final = re.compile(r'resource_metadata\s*=\s*(?:"([^"]*)"|([^\s,]*))', re.IGNORECASE)
_ACCEPT: Final = {"Accept": "application/json, text/event-stream"}
_LIST: Final = {
    "method": "tools/list",
    "params": {"_meta": dict(zip(SENDER_KEYS, ("2026-07-28", {}, OURSELVES), strict=True))},
}
_GREET: Final = {
    "method": "initialize",
    "params": {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": OURSELVES},
}


class Users:
    """The users of one server. `headers`: the config's headers."""

    def __init__(self, url: str, headers: dict[str, str]) -> None:
        self.url = url
        self.headers = headers
        self._known: BoundedDict[str, tuple[User, float]] = BoundedDict(_TOKENS)
        self._metadata_url: str | None = None

    async def user_of(self, authorization: str | None, own_url: str) -> User | Response:
        """The user of a header `Authorization`, or the response that refuses it. `own_url`: the proxy's URL."""
        if not authorization:
            return User("", None)
        user, since_s = self._known.get(authorization, (None, 0))
        if user is not None and time.monotonic() - since_s < TRUSTED_S:
            return user
        try:
            user_or_refusal = await self._examine(authorization, user, own_url)
        except (httpx2.HTTPError, UnicodeError) as error:
            return refusal(502, TRANSPORT_ERROR, f"the server cannot be asked about the token ({type(error).__name__})")
        self._known.pop(authorization, None)
        if isinstance(user_or_refusal, User):
            self._known[authorization] = user_or_refusal, time.monotonic()
        return user_or_refusal

    async def _examine(self, authorization: str, known: User | None, own_url: str) -> User | Response:
        """Ask the server about a token. Returns its user, or the response that refuses it. `known`: its user so far.

        Anybody can write claims. They count only if the server takes the token, and refuses a copy with another
        signature. Otherwise each token is a user of its own.
        """
        answer = await self._try(authorization)
        if answer.status_code in (401, 403):
            challenge = {"WWW-Authenticate": self.challenge(own_url, answer.headers.get("www-authenticate", ""))}
            error = protocol_error(None, TRANSPORT_ERROR, "the server refuses the token")
            return json_response(error, answer.status_code, challenge)
        if known is not None:
            return known
        _raise_if_unavailable(answer)
        if (claims := claims_of(authorization)) and answer.is_success and answer.request.method == "POST":
            signed, _, signature = authorization.rpartition(".")
            copy = await self._try(f"{signed}.{'B' if signature[0] == 'A' else 'A'}{signature[1:]}")
            _raise_if_unavailable(copy)
            if copy.status_code == 401:
                return User(user_in(claims), authorization, is_named=True)
        return User(f"the user of the token {digest(authorization)}", authorization)

    async def _try(self, authorization: str | None) -> httpx2.Response:
        """Send a request that has no effect, in the protocol that the server speaks. The body is not read."""
        headers = self.headers | _ACCEPT | ({"Authorization": authorization} if authorization else {})
        async with _client(headers) as http:
            headers_of_list = {"MCP-Protocol-Version": "2026-07-28", "Mcp-Method": "tools/list"}
            answer = await self._post(http, _LIST, headers_of_list)
            if not answer.is_success and answer.status_code not in (401, 403):
                answer = await self._post(http, _GREET, {})
                if session := answer.headers.get(SESSION_HEADER):
                    with suppress(httpx2.HTTPError):
                        await http.delete(answer.url, headers={SESSION_HEADER: session})
        return answer

    async def _post(
        self, http: httpx2.AsyncClient, request: dict[str, Any], headers: dict[str, str]
    ) -> httpx2.Response:
        """Send a request, note the address of the OAuth metadata, and return the head of the response."""
        async with http.stream(
            "POST", self.url, json={"jsonrpc": "2.0", "id": 1, **request}, headers=headers
        ) as answer:
            self._learn_metadata_url(answer.headers.get("www-authenticate", ""))
            return answer

    async def are_asked_for_tokens(self) -> bool:
        """Whether the server refuses a client without a token. False if it cannot be reached."""
        with suppress(httpx2.HTTPError):
            return bool((await self._try(None)).status_code == 401)
        return False

    def _learn_metadata_url(self, challenge: str) -> None:
        """Take the metadata's URL from a header `WWW-Authenticate`, if it is HTTPS or of the server's origin."""
        if match := _METADATA.search(challenge):
            with suppress(ValueError):
                url = urljoin(self.url, match[1] or match[2] or "")
                if url.startswith(("https://", f"{_origin(self.url)}/")):
                    self._metadata_url = url

    def challenge(self, own_url: str, header: str) -> str:
        """The server's header `WWW-Authenticate`, with our address for its metadata.

        A client refuses metadata that names another address than the one that it has called.
        """
        self._learn_metadata_url(header)
        address = urlsplit(own_url)
        ours = f'resource_metadata="{_origin(own_url)}{METADATA_PATH}{address.path}"'
        header = "".join(letter for letter in header if " " <= letter <= "~").strip() or "Bearer"
        if _METADATA.search(header):
            return _METADATA.sub(lambda _: ours, header)
        return f"{header}{', ' if '=' in header else ' '}{ours}"

    async def metadata(self, own_url: str) -> Response:
        """The server's Protected Resource Metadata (RFC 9728), with our address as the resource."""
        origin = _origin(self.url)
        if self._metadata_url is None:
            await self.are_asked_for_tokens()
        usual = [f"{origin}{METADATA_PATH}{urlsplit(self.url).path.rstrip('/')}", f"{origin}{METADATA_PATH}"]
        async with _client({}) as http:
            for url in filter(None, [self._metadata_url, *usual]):
                if "authorization_servers" in (document := await _document(http, url)):
                    document.pop("signed_metadata", None)  # it names the server's own address
                    return json_response(document | {"resource": own_url})
            if "issuer" in await _document(http, f"{origin}/.well-known/oauth-authorization-server"):
                return json_response({"resource": own_url, "authorization_servers": [origin]})  # protocol 2025-03-26
        return Response("the server has no metadata for OAuth\n", 404)


def _client(headers: dict[str, str]) -> httpx2.AsyncClient:
    """An HTTP client with these headers. It follows redirects only within an origin."""

    async def stay(response: httpx2.Response) -> None:
        """Headers of the config may be secrets, so a redirect is followed only within an origin."""
        here = str(response.url)
        if response.has_redirect_location and _origin(urljoin(here, response.headers["location"])) != _origin(here):
            raise httpx2.TooManyRedirects("a redirect to another origin")

    return httpx2.AsyncClient(
        headers=headers,
        verify=certificates(),
        timeout=_ANSWER_S,
        follow_redirects=True,
        event_hooks={"response": [stay]},
    )


def _raise_if_unavailable(answer: httpx2.Response) -> None:
    """Raise HTTPStatusError after a 429 or a 5xx. An outage must not turn a user into another one."""
    if answer.status_code == 429 or answer.is_server_error:
        answer.raise_for_status()


async def _document(http: httpx2.AsyncClient, url: str) -> dict[str, Any]:
    """The JSON object at a URL. Empty if it cannot be fetched, or is no object."""
    with suppress(httpx2.HTTPError, httpx2.InvalidURL, ValueError, RecursionError):
        document = (await http.get(url)).raise_for_status().json()
        if isinstance(document, dict):
            return document
    return {}


def _origin(url: str) -> str:
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc}"
