"""The owners of the tokens that a server behind a URL gets: a stored login, or the users behind `--listen`.

Calls and undos belong to a user. So a user has a name that is no secret, and that stays the same when a token is
renewed, if the token allows this.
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
"""The method of a notification from `--listen` to the transport: the client of this session has a new token."""

_JWT: Final = re.compile(r"(?i:bearer) +[\w-]+\.([\w-]+)\.[\w-]+", re.ASCII)
_CHANGING_CLAIMS: Final = frozenset(
    {"exp", "iat", "nbf", "jti", "auth_time", "nonce", "at_hash", "amr", "acr", "sid", "session_state"}
    | {"scope", "scp", "client_id", "azp", "cid", "appid", "uti", "rh", "aio", "origin_jti", "event_id"}
)
"""These claims differ between two tokens of one user. Any other claim may name a tenant or a workspace."""
_SCOPES: Final = 100
_NAME_CHARACTERS: Final = 64
_DIGEST_CHARACTERS: Final = 24


def claims_of(authorization: str) -> dict[str, Any]:
    """The claims of a bearer token that is a JWT with an issuer and a subject, else none. They are not verified."""
    if jwt := _JWT.fullmatch(authorization):
        with suppress(ValueError, RecursionError):
            claims = json.loads(base64.urlsafe_b64decode(jwt[1] + "=="))
            if isinstance(claims, dict) and isinstance(claims.get("iss"), str) and claims.get("sub"):
                return claims
    return {}


def user_in(claims: dict[str, Any]) -> str:
    """A name for the user in the claims: a readable part, and a digest of the claims that do not change."""
    name = claims.get("email") or claims.get("preferred_username") or claims["sub"]
    lasting = {claim: value for claim, value in claims.items() if claim not in _CHANGING_CLAIMS}
    readable = ascii(str(name))[1:-1]  # escaped, and without the quotes
    return f"{readable[:_NAME_CHARACTERS]} ({digest(json.dumps(lasting, sort_keys=True))})"


def without_digest(user: str) -> str:
    """A user's name without the digest at its end. This part stays if a token has claims that change unexpectedly."""
    return re.sub(rf" \(?[0-9a-f]{{{_DIGEST_CHARACTERS}}}\)?$", "", user)


def digest(text: str) -> str:
    """A name for a text that does not reveal it."""
    return hashlib.sha256(text.encode("utf-8", "surrogatepass")).hexdigest()[:_DIGEST_CHARACTERS]


def has_own_authorization(server: ServerConfig) -> bool:
    """Whether the config gives the header `Authorization`. Then no other token is sent."""
    return any(name.lower() == "authorization" for name in server.headers)


class Login(NamedTuple):
    """The directory of a login. It belongs to a URL and not to a config, so a login can come before the config."""

    folder: Path

    @property
    def user(self) -> str:
        """The user who has signed in. Empty if there is no login."""
        try:
            return (self.folder / "user").read_text("utf-8")
        except FileNotFoundError:
            return ""

    def belongs_to(self, user: str) -> None:
        """Store the user who has signed in."""
        replace_file(self.folder / "user", user, private=True)

    @property
    def wanted_scopes(self) -> list[str]:
        """The scopes that the server has asked for with a 403, and that no sign-in has asked for yet."""
        try:
            return (self.folder / "scopes").read_text("utf-8").split()
        except FileNotFoundError:
            return []

    def add_wanted_scopes(self, scopes: list[str]) -> None:
        """Store more scopes for the next sign-in. Raises OSError."""
        known = self.wanted_scopes
        wanted = list(dict.fromkeys([*known, *scopes]))[-_SCOPES:]
        if wanted != known:
            replace_file(self.folder / "scopes", " ".join(wanted), private=True)

    def forget_wanted_scopes(self) -> None:
        """Let the next sign-in ask only for the usual scopes. Raises OSError."""
        (self.folder / "scopes").unlink(missing_ok=True)


def login_of(server: ServerConfig) -> Login:
    """The login for a server behind a URL. It may not exist."""
    return Login(logins_folder() / digest(json.dumps([server.url, server.oauth.account])))


class _Newest:
    """The token that a user has sent last, on any connection."""

    authorization: str | None = None


_NEWEST: "WeakValueDictionary[tuple[str | None, str], _Newest]" = WeakValueDictionary()


class Passed:
    """The header `Authorization` of a client behind `--listen`. It is only kept in memory.

    A client's requests always go with its own token, because another token of its user may have more permissions. An
    undo may also use the user's newest token.
    """

    def __init__(self, url: str | None, user: str, authorization: str | None) -> None:
        self._newest = _NEWEST.setdefault((url, user), _Newest())
        self.renew(authorization)

    def renew(self, authorization: str | None) -> None:
        """Use this token from now on."""
        self.authorization = self._newest.authorization = authorization

    @property
    def newest(self) -> str | None:
        """The token that the user has sent last."""
        return self._newest.authorization
