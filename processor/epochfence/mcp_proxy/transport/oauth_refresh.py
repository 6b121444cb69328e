"""Authenticates upstream requests with the OAuth tokens stored by `epochfence mcp login`.

The MCP SDK refreshes the tokens. Requires `epochfence[mcp-http]`.
"""

import logging
from collections.abc import AsyncGenerator
from typing import Final

from epochfence.errors import UsageError, extra
from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.transport.token_owners import StoredLogin, get_stored_login

with extra("mcp-http"):
    import httpx2
    from mcp.client.oauth import (
        AuthorizationRequiredError,
        FileOAuthStore,
        OAuthApp,
        OAuthError,
        RegisteredClient,
        ServerSettings,
        UserAuth,
    )

# Silence the SDK, which logs unparseable messages in full, including tool arguments and results.
logging.getLogger("mcp.client").setLevel(logging.CRITICAL + 1)

DEFAULT_REDIRECT_URI: Final = "http://127.0.0.1:8766/callback"
"""For pre-registered OAuth clients. The port is fixed because the URI must match the registration."""


def create_user_auth(server: ServerConfig, client_secret: str | None) -> UserAuth:
    """Create the SDK's handler that sends and refreshes the token. It never opens a browser. Raises UsageError."""
    assert server.url is not None, "only a server behind a URL has a login"
    oauth = server.oauth
    client = None
    redirect_uri = oauth.redirect_uri or (DEFAULT_REDIRECT_URI if oauth.client_id else None)
    try:
        if oauth.client_id is not None and oauth.issuer is not None:
            client = RegisteredClient(issuer=oauth.issuer, client_id=oauth.client_id, client_secret=client_secret)
        settings = ServerSettings(
            client=client,
            scopes=oauth.scopes,
            redirect_uri=redirect_uri,
            allow_fixed_redirect_uri=client is not None,  # this client is only used with its issuer
        )
        store = FileOAuthStore(get_stored_login(server).directory, encryption_key=None)
        app = OAuthApp("epochfence", store=store, server_settings={server.url: settings})
        return app.auth(server.url, user_id="owner")
    except (ValueError, OAuthError) as error:
        raise UsageError(f"the URL or [server.oauth] cannot be used: {str(error).splitlines()[0]}") from None


class LoginAuth(httpx2.Auth):
    """Sends the stored token, provided that it still belongs to the user who started the session."""

    def __init__(self, user: str, login: StoredLogin, auth: UserAuth) -> None:
        self._user = user
        self._login = login
        self._auth = auth

    def async_auth_flow(self, request: httpx2.Request) -> AsyncGenerator[httpx2.Request, httpx2.Response]:
        """Send the request with the token. Raises AuthorizationRequiredError if another user has signed in."""
        if self._login.user != self._user:
            raise AuthorizationRequiredError
        flow: AsyncGenerator[httpx2.Request, httpx2.Response] = self._auth.async_auth_flow(request)
        return flow
