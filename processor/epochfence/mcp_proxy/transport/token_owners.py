"""Identifies the user behind the bearer token sent to an upstream HTTP server.

The token comes from `epochfence mcp login` (`StoredLogin`) or from a client of the HTTP listener (`ForwardedToken`).
Calls and their undos belong to a user, so each user needs a name that is not secret and, where possible, survives a
token refresh. For a JWT, the name looks like `ada@example.com (<digest of the stable claims>)`.
"""

import base64
import hashlib
import json
import re
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.state_directory import get_logins_directory
from epochfence.system.files import replace_file

TOKEN_UPDATE_METHOD: Final = "epochfence/authorization"
"""The internal notification with which the HTTP listener passes a client's refreshed token to `UrlServer`."""

_JWT: Final = re.compile(r"(?i:bearer) +[\w-]+\.([\w-]+)\.[\w-]+", re.ASCII)
_VOLATILE_CLAIMS: Final = frozenset(
    {"exp", "iat", "nbf", "jti", "auth_time", "nonce", "at_hash", "amr", "acr", "sid", "session_state"}
    | {"scope", "scp", "client_id", "azp", "cid", "appid", "uti", "rh", "aio", "origin_jti", "event_id"}
)
"""Claims that vary between one user's tokens. All others count as identity: they may name a tenant or workspace."""
_MAX_PENDING_SCOPES: Final = 100
_MAX_NAME_LENGTH: Final = 64
_DIGEST_LENGTH: Final = 24


def parse_jwt_claims(authorization: str) -> dict[str, Any]:
    """Return the unverified claims of a bearer JWT that has an issuer and a subject, otherwise an empty dict."""
    if jwt := _JWT.fullmatch(authorization):
        with suppress(ValueError, RecursionError):
            claims = json.loads(base64.urlsafe_b64decode(jwt[1] + "=="))
            if isinstance(claims, dict) and isinstance(claims.get("iss"), str) and claims.get("sub"):
                return claims
    return {}


def derive_user_name(claims: dict[str, Any]) -> str:
    name = claims.get("email") or claims.get("preferred_username") or claims["sub"]
    stable_claims = {claim: value for claim, value in claims.items() if claim not in _VOLATILE_CLAIMS}
    readable = ascii(str(name))[1:-1]  # escaped, and without the quotes
    return f"{readable[:_MAX_NAME_LENGTH]} ({short_digest(json.dumps(stable_claims, sort_keys=True))})"


def strip_digest(user: str) -> str:
    """Return the readable part of a user name, which stays the same even if a claim assumed to be stable changes."""
    return re.sub(rf" \(?[0-9a-f]{{{_DIGEST_LENGTH}}}\)?$", "", user)


def short_digest(text: str) -> str:
    return hashlib.sha256(text.encode("utf-8", "surrogatepass")).hexdigest()[:_DIGEST_LENGTH]


def has_authorization_header(server: ServerConfig) -> bool:
    """Return whether the config sets an `Authorization` header, in which case no other token is sent."""
    return any(name.lower() == "authorization" for name in server.headers)


class StoredLogin(NamedTuple):
    """An OAuth login on disk. It is keyed by URL and account name, so it can be created before any config exists."""

    directory: Path

    @property
    def user(self) -> str:
        try:
            return (self.directory / "user").read_text("utf-8")
        except FileNotFoundError:
            return ""

    def save_user(self, user: str) -> None:
        replace_file(self.directory / "user", user, private=True)

    @property
    def pending_scopes(self) -> list[str]:
        """Scopes that the server demanded in 403 responses, to be requested at the next sign-in."""
        try:
            return (self.directory / "scopes").read_text("utf-8").split()
        except FileNotFoundError:
            return []

    def add_pending_scopes(self, scopes: list[str]) -> None:
        existing = self.pending_scopes
        merged = list(dict.fromkeys([*existing, *scopes]))[-_MAX_PENDING_SCOPES:]
        if merged != existing:
            replace_file(self.directory / "scopes", " ".join(merged), private=True)

    def clear_pending_scopes(self) -> None:
        (self.directory / "scopes").unlink(missing_ok=True)


def get_stored_login(server: ServerConfig) -> StoredLogin:
    """Return the login for an HTTP server. Its directory may not exist yet."""
    return StoredLogin(get_logins_directory() / short_digest(json.dumps([server.url, server.oauth.account])))


class _LatestToken:
    """A user's most recent token, shared by all their connections."""

    authorization: str | None = None


_LATEST_TOKEN_BY_URL_AND_USER: "WeakValueDictionary[tuple[str | None, str], _LatestToken]" = WeakValueDictionary()


class ForwardedToken:
    """The `Authorization` header of an HTTP client, kept only in memory.

    A client's requests always use its own token, because the user's other tokens may grant more permissions. Undos may
    fall back to the user's latest token.
    """

    def __init__(self, url: str | None, user: str, authorization: str | None) -> None:
        self._latest = _LATEST_TOKEN_BY_URL_AND_USER.setdefault((url, user), _LatestToken())
        self.update(authorization)

    def update(self, authorization: str | None) -> None:
        self.authorization = self._latest.authorization = authorization

    @property
    def latest_for_user(self) -> str | None:
        return self._latest.authorization
