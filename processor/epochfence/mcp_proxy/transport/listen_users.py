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
from epochfence.mcp_proxy.transport import messages as rpc
from epochfence.mcp_proxy.transport.listen_connection import HttpUser, error_response, json_response
from epochfence.mcp_proxy.transport.listen_sessions import SESSION_HEADER
from epochfence.mcp_proxy.transport.messages import RpcMessage
from epochfence.mcp_proxy.transport.token_owners import derive_user_name, parse_jwt_claims, short_digest
from epochfence.mcp_proxy.transport.url_exchange import get_ssl_context
from epochfence.system.bounded_dict import BoundedDict

with extra("mcp-http"):
    import httpx2
    from starlette.responses import Response

METADATA_PATH: Final = "/.well-known/oauth-protected-resource"
TOKEN_CACHE_TTL_S = 300.0
"""Tokens must be revalidated periodically, because the fence replays stored results without contacting the server."""
_TOKEN_CACHE_SIZE = 10_000
_REQUEST_TIMEOUT_S = 30.0
_METADATA_PARAMETER: Final = re.compile(r'resource_metadata\s*=\s*(?:"([^"]*)"|([^\s,]*))', re.IGNORECASE)
_ACCEPT_HEADER: Final = {"Accept": "application/json, text/event-stream"}
_LIST_TOOLS_REQUEST: Final = rpc.build_request(1, "tools/list", {"_meta": rpc.PROXY_SENDER_META})
_INITIALIZE_REQUEST: Final = rpc.build_request(1, "initialize", rpc.PROXY_INITIALIZE_PARAMS)


class UpstreamAuthenticator:
    """Maps tokens to users for one upstream server. `headers` are the extra headers from the config."""

    def __init__(self, url: str, headers: dict[str, str]) -> None:
        self.url = url
        self.headers = headers
        self._token_cache: BoundedDict[str, tuple[HttpUser, float]] = BoundedDict(_TOKEN_CACHE_SIZE)
        self._metadata_url: str | None = None
        self._challenge: str | None = None  # of the latest anonymous probe, if it got 401
        self._open_until_s = 0.0

    async def authenticate(self, authorization: str | None, proxy_url: str) -> HttpUser | Response:
        """Return the user for an `Authorization` header (anonymous if there is none), or an error response."""
        if not authorization:
            return HttpUser(user="", authorization=None)
        user, validated_at_s = self._token_cache.get(authorization, (None, 0))
        if user is not None and time.monotonic() - validated_at_s < TOKEN_CACHE_TTL_S:
            return user
        try:
            user_or_error = await self._validate_token(authorization, user, proxy_url)
        except (httpx2.HTTPError, UnicodeError) as error:
            reason = f"the server cannot be asked about the token ({type(error).__name__})"
            return error_response(502, rpc.TRANSPORT_ERROR, reason)
        self._token_cache.pop(authorization, None)
        if isinstance(user_or_error, HttpUser):
            self._token_cache[authorization] = user_or_error, time.monotonic()
        return user_or_error

    async def reject_anonymous(self, proxy_url: str, request_id: object) -> Response | None:
        """Return a 401 if the server lets nobody in without a token. During an outage, its last answer holds."""
        if time.monotonic() >= self._open_until_s:
            await self.probe_requires_token()
        if self._challenge is None:
            return None
        error = rpc.build_rpc_error(request_id, rpc.TRANSPORT_ERROR, "the server requires a token")
        return json_response(error, 401, {"WWW-Authenticate": self.rewrite_challenge(proxy_url, self._challenge)})

    async def _validate_token(
        self, authorization: str, cached_user: HttpUser | None, proxy_url: str
    ) -> HttpUser | Response:
        """Check a token against the server, and return its user or an error response.

        JWT claims can be forged, so they are trusted only if the server accepts the token and rejects a copy with a
        corrupted signature. Otherwise each token is treated as a separate user.
        """
        response = await self._send_probe(authorization)
        if response.status_code in (401, 403):
            challenge = self.rewrite_challenge(proxy_url, response.headers.get("www-authenticate", ""))
            error = rpc.build_rpc_error(None, rpc.TRANSPORT_ERROR, "the server refuses the token")
            return json_response(error, response.status_code, {"WWW-Authenticate": challenge})
        if cached_user is not None:
            return cached_user
        _raise_if_unavailable(response)
        # A redirect may have turned the POST into a GET, whose success says nothing about the token.
        if (claims := parse_jwt_claims(authorization)) and response.is_success and response.request.method == "POST":
            signed_part, _, signature = authorization.rpartition(".")
            wrong_signature = ("B" if signature[0] == "A" else "A") + signature[1:]
            tampered_response = await self._send_probe(f"{signed_part}.{wrong_signature}")
            _raise_if_unavailable(tampered_response)
            if tampered_response.status_code == 401:
                return HttpUser(derive_user_name(claims), authorization, is_named=True)  # named by trusted claims
        return HttpUser(f"the user of the token {short_digest(authorization)}", authorization)

    async def _send_probe(self, authorization: str | None) -> httpx2.Response:
        """Send a harmless request: a sessionless `tools/list`, falling back to `initialize` for older servers."""
        headers = self.headers | _ACCEPT_HEADER | ({"Authorization": authorization} if authorization else {})
        async with _create_http_client(headers) as http:
            list_headers = {"MCP-Protocol-Version": "2026-07-28", "Mcp-Method": "tools/list"}
            response = await self._post(http, _LIST_TOOLS_REQUEST, list_headers)
            if not response.is_success and response.status_code not in (401, 403):
                response = await self._post(http, _INITIALIZE_REQUEST, {})
                if session_id := response.headers.get(SESSION_HEADER):
                    with suppress(httpx2.HTTPError):
                        await http.delete(response.url, headers={SESSION_HEADER: session_id})
        return response

    async def _post(self, http: httpx2.AsyncClient, request: RpcMessage, headers: dict[str, str]) -> httpx2.Response:
        """POST a request and record any OAuth metadata URL in the response. The body is not read."""
        async with http.stream("POST", self.url, json=request, headers=headers) as response:
            self._record_metadata_url(response.headers.get("www-authenticate", ""))
            return response

    async def probe_requires_token(self) -> bool:
        """Return whether the server responds with 401 to an anonymous request. False if it is unreachable."""
        with suppress(httpx2.HTTPError):
            response = await self._send_probe(authorization=None)
            if response.status_code == 401:
                self._challenge = response.headers.get("www-authenticate", "")
                return True
            if response.is_success:
                self._challenge = None
                self._open_until_s = time.monotonic() + TOKEN_CACHE_TTL_S
        return False

    def _record_metadata_url(self, challenge: str) -> None:
        if match := _METADATA_PARAMETER.search(challenge):
            with suppress(ValueError):
                url = urljoin(self.url, match[1] or match[2] or "")
                if url.startswith(("https://", f"{_get_origin(self.url)}/")):
                    self._metadata_url = url

    def rewrite_challenge(self, proxy_url: str, header: str) -> str:
        """Rewrite the server's `WWW-Authenticate` header to point at the proxy's copy of the metadata.

        Clients reject metadata whose `resource` differs from the URL they called.
        """
        self._record_metadata_url(header)
        address = urlsplit(proxy_url)
        proxy_parameter = f'resource_metadata="{_get_origin(proxy_url)}{METADATA_PATH}{address.path}"'
        # Keep only printable ASCII, which is safe in a response header.
        header = "".join(char for char in header if " " <= char <= "~").strip() or "Bearer"
        if _METADATA_PARAMETER.search(header):
            return _METADATA_PARAMETER.sub(lambda _: proxy_parameter, header)
        return f"{header}{', ' if '=' in header else ' '}{proxy_parameter}"

    async def fetch_metadata(self, proxy_url: str) -> Response:
        """Return the server's Protected Resource Metadata (RFC 9728), with the proxy's URL as the resource."""
        origin = _get_origin(self.url)
        if self._metadata_url is None:
            await self.probe_requires_token()  # a 401 names the metadata URL
        well_known_urls = [f"{origin}{METADATA_PATH}{urlsplit(self.url).path.rstrip('/')}", f"{origin}{METADATA_PATH}"]
        async with _create_http_client(headers={}) as http:
            for url in filter(None, [self._metadata_url, *well_known_urls]):
                if "authorization_servers" in (document := await _fetch_json_object(http, url)):
                    document.pop("signed_metadata", None)  # it still contains the upstream URL
                    return json_response(document | {"resource": proxy_url})
            if "issuer" in await _fetch_json_object(http, f"{origin}/.well-known/oauth-authorization-server"):
                # MCP 2025-03-26 has no resource metadata: the server's origin is its authorization server.
                return json_response({"resource": proxy_url, "authorization_servers": [origin]})
        return Response("the server has no metadata for OAuth\n", 404)


def _create_http_client(headers: dict[str, str]) -> httpx2.AsyncClient:
    """Create a client that follows only same-origin redirects, because the headers may contain secrets."""

    async def reject_cross_origin_redirect(response: httpx2.Response) -> None:
        if response.has_redirect_location:
            target_url = urljoin(str(response.url), response.headers["location"])
            if _get_origin(target_url) != _get_origin(str(response.url)):
                raise httpx2.TooManyRedirects("a redirect to another origin")

    return httpx2.AsyncClient(
        headers=headers,
        verify=get_ssl_context(),
        timeout=_REQUEST_TIMEOUT_S,
        follow_redirects=True,
        event_hooks={"response": [reject_cross_origin_redirect]},
    )


def _raise_if_unavailable(response: httpx2.Response) -> None:
    """Raise HTTPStatusError on 429 or 5xx, so that an outage cannot change which user a token maps to."""
    if response.status_code == 429 or response.is_server_error:
        response.raise_for_status()


async def _fetch_json_object(http: httpx2.AsyncClient, url: str) -> dict[str, Any]:
    with suppress(httpx2.HTTPError, httpx2.InvalidURL, ValueError, RecursionError):
        document = (await http.get(url)).raise_for_status().json()
        if isinstance(document, dict):
            return document
    return {}


def _get_origin(url: str) -> str:
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc}"
