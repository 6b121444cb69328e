"""Implements `epochfence mcp login` and `logout` using the MCP SDK's OAuth client.

Login runs the browser flow for an upstream HTTP server and stores the tokens on disk, where the proxy daemon reads and
refreshes them. Requires `epochfence[mcp-http]`.
"""

import os
import shutil
from pathlib import Path

from epochfence.errors import EpochfenceError, UsageError, extra
from epochfence.mcp_proxy.config import ServerConfig, read_config
from epochfence.mcp_proxy.transport.oauth_refresh import DEFAULT_REDIRECT_URI, create_user_auth
from epochfence.mcp_proxy.transport.servers import Handshake, resolve_client_secret
from epochfence.mcp_proxy.transport.token_owners import (
    derive_user_name,
    get_stored_login,
    has_authorization_header,
    parse_jwt_claims,
)
from epochfence.text.input import expand_home

with extra("mcp-http"):
    import httpx2
    from mcp.client.oauth import Challenge, OAuthError, PreRegistrationRequiredError, UserAuth, authorize_in_browser


def _create_auth_from_environment(server: ServerConfig) -> UserAuth:
    """Create the OAuth client, expanding `${NAME}` in the client secret from this process's environment."""
    return create_user_auth(server, resolve_client_secret(server, Handshake(dict(os.environ), directory=".")))


def resolve_login_target(target: str) -> ServerConfig:
    """Resolve a URL or config path to a server. Raises UsageError unless it is a valid HTTP server."""
    if target.startswith(("http://", "https://")):
        try:
            return ServerConfig(name="server", url=target)
        except ValueError:
            raise UsageError("the URL has no valid host and port: write it as https://mcp.example.com/mcp") from None
    server = read_config(expand_home(Path(target))).server
    if server.url is None:
        raise UsageError(f"{target} starts its server with `command`: only a server with a `url` has a login")
    return server


async def sign_in(server: ServerConfig) -> str:
    """Run the browser sign-in, store the tokens, and return the user's name. Raises EpochfenceError."""
    if has_authorization_header(server):
        raise UsageError("[server] `headers` sets `Authorization`, which overrides a login: remove that header first")
    login = get_stored_login(server)
    auth = _create_auth_from_environment(server)
    try:
        login.directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        challenge = None
        if (scopes := login.pending_scopes) and server.url is not None:
            # This makes the SDK request these scopes on top of the existing ones.
            params = {"error": "insufficient_scope", "scope": " ".join(scopes)}
            challenge = Challenge(server_url=server.url, params=params)
        # Clear these first, so that a scope the provider rejects cannot break every later login.
        login.clear_pending_scopes()
        await authorize_in_browser(auth, challenge)
        tokens = await auth.get_tokens()
        assert tokens is not None, "they were stored a moment ago"
        claims = parse_jwt_claims(f"Bearer {tokens.access_token}")
        user = derive_user_name(claims) if claims else f"the user of the login {server.oauth.account}".strip()
        login.save_user(user)
    except PreRegistrationRequiredError as error:
        raise UsageError(
            f"{error.issuer} does not support dynamic client registration. "
            f"Register a client there with the redirect URI {DEFAULT_REDIRECT_URI}, "
            f'and put its `client_id` and issuer = "{error.issuer}" into [server.oauth] of the config'
        ) from None
    except (OAuthError, httpx2.HTTPError) as error:
        raise EpochfenceError(f"the login has failed: {error}") from None
    except OSError as error:
        raise UsageError(f"the tokens cannot be stored in {login.directory}: {error.strerror}") from None
    return user


async def sign_out(server: ServerConfig) -> bool | None:
    """Delete the stored tokens. Return whether the provider also revoked them, or None if nobody was signed in."""
    login = get_stored_login(server)
    if not login.user:
        return None
    try:
        is_revoked: bool = await _create_auth_from_environment(server).delete_tokens()
    except (OAuthError, EpochfenceError):
        is_revoked = False
    shutil.rmtree(login.directory)
    return is_revoked
