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
from epochfence.mcp_proxy.state_directory import logins_folder
from epochfence.system.files import replace_file

NEW_TOKEN: Final = "epochfence/authorization"
"""The internal notification with which the HTTP listener passes a client's refreshed token to `UrlServer`."""

_JWT: Final = re.compile(r"(?i:bearer) +[\w-]+\.([\w-]+)\.[\w-]+", re.ASCII)
_CHANGING_CLAIMS: Final = frozenset(
    {"exp", "iat", "nbf", "jti", "auth_time", "nonce", "at_hash", "amr", "acr", "sid", "session_state"}
    | {"scope", "scp", "client_id", "azp", "cid", "appid", "uti", "rh", "aio", "origin_jti", "event_id"}
)
"""Claims that vary between one user's tokens. All others count as identity: they may name a tenant or workspace."""
_SCOPES: Final = 100
_NAME_CHARACTERS: Final = 64
_DIGEST_CHARACTERS: Final = 24


def claims_of(authorization: str) -> dict[str, Any]:
    """Return the unverified claims of a bearer JWT that has an issuer and a subject, otherwise an empty dict."""
    if jwt := _JWT.fullmatch(authorization):
        with suppress(ValueError, RecursionError):
            claims = json.loads(base64.urlsafe_b64decode(jwt[1] + "=="))
            if isinstance(claims, dict) and isinstance(claims.get("iss"), str) and claims.get("sub"):
                return claims
    return {}


def user_in(claims: dict[str, Any]) -> str:
    name = claims.get("email") or claims.get("preferred_username") or claims["sub"]
    lasting = {claim: value for claim, value in claims.items() if claim not in _CHANGING_CLAIMS}
    readable = ascii(str(name))[1:-1]  # escaped, and without the quotes
    return f"{readable[:_NAME_CHARACTERS]} ({digest(json.dumps(lasting, sort_keys=True))})"


def without_digest(user: str) -> str:
    """Return the readable part of a user name, which stays the same even if a claim assumed to be stable changes."""
    return re.sub(rf" \(?[0-9a-f]{{{_DIGEST_CHARACTERS}}}\)?$", "", user)


def digest(text: str) -> str:
    return hashlib.sha256(text.encode("utf-8", "surrogatepass")).hexdigest()[:_DIGEST_CHARACTERS]


def has_own_authorization(server: ServerConfig) -> bool:
    """Return whether the config sets an `Authorization` header, in which case no other token is sent."""
    return any(name.lower() == "authorization" for name in server.headers)


class Login(NamedTuple):
    """An OAuth login on disk. It is keyed by URL and account name, so it can be created before any config exists."""

    folder: Path

    @property
    def user(self) -> str:
        """The signed-in user, or an empty string."""
        try:
            return (self.folder / "user").read_text("utf-8")
        except FileNotFoundError:
            return ""

    def belongs_to(self, user: str) -> None:
        replace_file(self.folder / "user", user, private=True)

    @property
    def wanted_scopes(self) -> list[str]:
        """Scopes that the server demanded in 403 responses, to be requested at the next sign-in."""
        try:
            return (self.folder / "scopes").read_text("utf-8").split()
        except FileNotFoundError:
            return []

    def add_wanted_scopes(self, scopes: list[str]) -> None:
        known = self.wanted_scopes
        wanted = list(dict.fromkeys([*known, *scopes]))[-_SCOPES:]
        if wanted != known:
            replace_file(self.folder / "scopes", " ".join(wanted), private=True)

    def forget_wanted_scopes(self) -> None:
        (self.folder / "scopes").unlink(missing_ok=True)


def login_of(server: ServerConfig) -> Login:
    """Return the login for an HTTP server. Its directory may not exist yet."""
    return Login(logins_folder() / digest(json.dumps([server.url, server.oauth.account])))


class _Newest:
    """A user's most recent token, shared by all their connections."""

    authorization: str | None = None


_NEWEST: "WeakValueDictionary[tuple[str | None, str], _Newest]" = WeakValueDictionary()


class Passed:
    """The `Authorization` header of an HTTP client, kept only in memory.

    A client's requests always use its own token, because the user's other tokens may grant more permissions. Undos may
    fall back to the user's latest token.
    """

    def __init__(self, url: str | None, user: str, authorization: str | None) -> None:
        self._newest = _NEWEST.setdefault((url, user), _Newest())
        self.renew(authorization)

    def renew(self, authorization: str | None) -> None:
        self.authorization = self._newest.authorization = authorization

    @property
    def newest(self) -> str | None:
        return self._newest.authorization
