"""Authenticates HTTP clients whose own bearer tokens are forwarded to the upstream server.

Calls and undos belong to a user, so the listener (`--listen`) must know whose token it has. Only the upstream server
can validate a token, so this module probes it with a harmless request and caches the outcome. It also republishes the
server's OAuth metadata, which tells clients where to sign in. Requires `epochfence[mcp-http]`.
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
"""Tokens must be revalidated periodically, because the fence replays stored results without contacting the server."""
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
    """Maps tokens to users for one upstream server. `headers` are the extra headers from the config."""

    def __init__(self, url: str, headers: dict[str, str]) -> None:
        self.url = url
        self.headers = headers
        self._known: BoundedDict[str, tuple[User, float]] = BoundedDict(_TOKENS)
        self._metadata_url: str | None = None

    async def user_of(self, authorization: str | None, own_url: str) -> User | Response:
        """Return the user for an `Authorization` header (anonymous if there is none), or an error response."""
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
        """Check a token against the server, and return its user or an error response.

        JWT claims can be forged, so they are trusted only if the server accepts the token and rejects a copy with a
        corrupted signature. Otherwise each token is treated as a separate user.
        """
        answer = await self._try(authorization)
        if answer.status_code in (401, 403):
            challenge = {"WWW-Authenticate": self.challenge(own_url, answer.headers.get("www-authenticate", ""))}
            error = protocol_error(None, TRANSPORT_ERROR, "the server refuses the token")
            return json_response(error, answer.status_code, challenge)
        if known is not None:
            return known
        _raise_if_unavailable(answer)
        # A redirect may have turned the POST into a GET, whose success says nothing about the token.
        if (claims := claims_of(authorization)) and answer.is_success and answer.request.method == "POST":
            signed, _, signature = authorization.rpartition(".")
            copy = await self._try(f"{signed}.{'B' if signature[0] == 'A' else 'A'}{signature[1:]}")
            _raise_if_unavailable(copy)
            if copy.status_code == 401:
                return User(user_in(claims), authorization, is_named=True)
        return User(f"the user of the token {digest(authorization)}", authorization)

    async def _try(self, authorization: str | None) -> httpx2.Response:
        """Send a harmless request: a sessionless `tools/list`, falling back to `initialize` for older servers."""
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
        """POST a request and record any OAuth metadata URL in the response. The body is not read."""
        async with http.stream(
            "POST", self.url, json={"jsonrpc": "2.0", "id": 1, **request}, headers=headers
        ) as answer:
            self._learn_metadata_url(answer.headers.get("www-authenticate", ""))
            return answer

    async def are_asked_for_tokens(self) -> bool:
        """Return whether the server responds with 401 to an anonymous request. False if it is unreachable."""
        with suppress(httpx2.HTTPError):
            return bool((await self._try(None)).status_code == 401)
        return False

    def _learn_metadata_url(self, challenge: str) -> None:
        """Record the metadata URL from a `WWW-Authenticate` header, if it uses HTTPS or the server's origin."""
        if match := _METADATA.search(challenge):
            with suppress(ValueError):
                url = urljoin(self.url, match[1] or match[2] or "")
                if url.startswith(("https://", f"{_origin(self.url)}/")):
                    self._metadata_url = url

    def challenge(self, own_url: str, header: str) -> str:
        """Rewrite the server's `WWW-Authenticate` header to point at the proxy's copy of the metadata.

        Clients reject metadata whose `resource` differs from the URL they called.
        """
        self._learn_metadata_url(header)
        address = urlsplit(own_url)
        ours = f'resource_metadata="{_origin(own_url)}{METADATA_PATH}{address.path}"'
        header = "".join(letter for letter in header if " " <= letter <= "~").strip() or "Bearer"
        if _METADATA.search(header):
            return _METADATA.sub(lambda _: ours, header)
        return f"{header}{', ' if '=' in header else ' '}{ours}"

    async def metadata(self, own_url: str) -> Response:
        """Return the server's Protected Resource Metadata (RFC 9728), with the proxy's URL as the resource."""
        origin = _origin(self.url)
        if self._metadata_url is None:
            # Provoke a 401 to discover the metadata URL.
            await self.are_asked_for_tokens()
        usual = [f"{origin}{METADATA_PATH}{urlsplit(self.url).path.rstrip('/')}", f"{origin}{METADATA_PATH}"]
        async with _client({}) as http:
            for url in filter(None, [self._metadata_url, *usual]):
                if "authorization_servers" in (document := await _document(http, url)):
                    # The signed copy still contains the upstream URL.
                    document.pop("signed_metadata", None)
                    return json_response(document | {"resource": own_url})
            if "issuer" in await _document(http, f"{origin}/.well-known/oauth-authorization-server"):
                # MCP 2025-03-26 has no resource metadata: the server's origin is its authorization server.
                return json_response({"resource": own_url, "authorization_servers": [origin]})
        return Response("the server has no metadata for OAuth\n", 404)


def _client(headers: dict[str, str]) -> httpx2.AsyncClient:
    """Create a client that follows only same-origin redirects, because the headers may contain secrets."""

    async def stay(response: httpx2.Response) -> None:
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
    """Raise HTTPStatusError on 429 or 5xx, so that an outage cannot change which user a token maps to."""
    if answer.status_code == 429 or answer.is_server_error:
        answer.raise_for_status()


async def _document(http: httpx2.AsyncClient, url: str) -> dict[str, Any]:
    """Fetch a JSON object. Return an empty dict on any failure."""
    with suppress(httpx2.HTTPError, httpx2.InvalidURL, ValueError, RecursionError):
        document = (await http.get(url)).raise_for_status().json()
        if isinstance(document, dict):
            return document
    return {}


def _origin(url: str) -> str:
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc}"
