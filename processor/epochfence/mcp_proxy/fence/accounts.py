"""Derives a client's account from its credentials, so that keys and undos never cross accounts.

An HTTP server identifies a client by its headers. A subprocess server inherits the client's whole environment and
working directory, and the proxy cannot know which parts matter. Unless the config lists them in `account`, variables
are classified by name:

1. Terminal or process details, such as `SHLVL`, do not affect the account. An undo still gets the original client's
   values while the daemon has them.
2. Credentials and addresses, such as `GITHUB_TOKEN`, identify the account (`Account.name`).
3. All others, and the working directory, might matter (`Account.environment`). Clients that differ in them do not
   receive each other's results, repeat each other's calls, or run each other's undos.

A JWT is replaced by the user it names, so refreshing it keeps the account. `Account.stable_name` omits secrets, so it
also survives the rotation of opaque tokens (see `account_keys`). Only short scrypt digests are stored, which makes weak
passwords hard to brute-force.
"""

import hashlib
import json
import re
from functools import lru_cache

from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.legacy.stored_state import is_legacy_digest_ambiguous
from epochfence.mcp_proxy.transport.servers import Handshake, resolve_environment, resolve_headers
from epochfence.mcp_proxy.transport.session import Account
from epochfence.mcp_proxy.transport.token_owners import derive_user_name, parse_jwt_claims, short_digest, strip_digest

_PROCESS_VARIABLE = re.compile(  # class 1
    r"_|PATH|MANPATH|INFOPATH|OLDPWD|SHLVL|SHELL|LANG|LANGUAGE|LC_(ALL|CTYPE)|COLUMNS|LINES|WINDOWID|EDITOR|VISUAL"
    r"|PAGER|PS[1-4]|LS_COLORS|COLORTERM|COLORFGBG|TERM|TERM_PROGRAM(_VERSION)?|I?TERM_SESSION_ID|TMUX_PANE|GPG_TTY"
    r"|SSH_(TTY|CLIENT|CONNECTION|AUTH_SOCK|AGENT_PID)|INVOCATION_ID|JOURNAL_STREAM|SYSTEMD_EXEC_PID|XDG_SESSION_ID"
    r"|DESKTOP_STARTUP_ID|GIO_LAUNCHED_DESKTOP_FILE_PID|GNOME_TERMINAL_(SCREEN|SERVICE)|KITTY_(PID|WINDOW_ID)"
    r"|WEZTERM_PANE|WT_SESSION|WSL_INTEROP|XAUTHORITY|SESSION_MANAGER|SECURITYSESSIONID|XPC_SERVICE_NAME"
    r"|VSCODE_(PID|IPC_HOOK|IPC_HOOK_CLI|GIT_IPC_HANDLE)|CURSOR_TRACE_ID|CLAUDE_CODE_(SSE_PORT|SESSION_ID)"
    r"|XDG_STATE_HOME|EPOCHFENCE_\w+"
)
_VOLATILE_VARIABLE = re.compile(  # excluded from class 2, but may be in class 3
    r"_|PATH|MANPATH|INFOPATH|(OLD)?PWD|SHLVL|SHELL|HOSTNAME|LANG(UAGE)?|TZ|TE?MP(DIR)?|COLUMNS|LINES|DISPLAY"
    r"|WINDOW(ID)?|EDITOR|VISUAL|PAGER|LESS\w*|PS\d|STY|MAIL|\w*COLORS?|COLOR\w+|INVOCATION_ID|JOURNAL_STREAM"
    r"|(TERM|TMUX|PYTHON|ZELLIJ|CLAUDECODE)\w*|\w+_(PID|PPID|TTY|TRACE_ID|STARTUP_ID|SESSION_ID|WINDOW_ID)"
    r"|XDG_(?!DATA_HOME|CONFIG_HOME)\w+|(LC|SSH|DBUS|GPG|GNOME|GIO|GTK|KDE|KONSOLE|WAYLAND|ITERM|KITTY|WEZTERM|WT"
    r"|ALACRITTY|WSL|XPC|__CF|SYSTEMD|VSCODE|CURSOR|ELECTRON|CLAUDE_CODE|PYTEST|EPOCHFENCE|npm|NPM_CONFIG|PIP|UV)_\w+"
    r"|XAUTHORITY|SESSION_MANAGER|SECURITYSESSIONID"
)
"""These often differ between terminal windows, so they never identify an account. Stored call ids depend on this."""
_IDENTIFYING_VARIABLE = re.compile(  # class 2
    r"(^|_)(ACCOUNT|TENANT|PROFILE|WORKSPACE|ORG|ORGANI[SZ]ATION|TEAM|PROJECT|DATABASE|DB|DSN|URL|URI|EMAIL"
    r"|(API)?KEY|TOKEN|PAT|SECRET|(PG)?PASSWORD|CREDENTIALS?)(_|$)|._(USER|USERNAME|HOST)$",
    re.IGNORECASE,
)
_SECRET_NAME = re.compile(
    r"(^|[_-])((API)?KEY|TOKEN|PAT|SECRET|(PG)?PASSWORD|CREDENTIALS?|AUTH(ORIZATION)?|COOKIE)([_-]|$)", re.IGNORECASE
)
_URL_PASSWORD = re.compile(r"(://[^:/@]*):[^/]*@")
_USER_KEY = "=user"  # no variable name contains "="
_FORMAT_MARKER = {"=format": "5"}
"""Keeps environment digests distinct from those of releases up to 0.4.0, which covered fewer variables."""
_DIGEST_BYTES = 8


def identify_account(server: ServerConfig, handshake: Handshake) -> Account:
    """Compute a client's account digests. Takes about 100 ms until cached. Raises ServerNotStartedError."""
    variables = {**resolve_environment(server, handshake), "PWD": handshake.directory}
    user = {_USER_KEY: handshake.user} if handshake.user else {}
    if server.account is not None:  # the config lists the identifying variables
        identifying = {name: variables[name] for name in server.account if name in variables}
        stable_name = _hash_values(server.name, _replace_jwts_with_users(identifying) | _strip_secrets(user))
    elif server.command is None:  # an HTTP server
        identifying = {name.lower(): value for name, value in resolve_headers(server, handshake).items()}
        stable_name = _hash_values(server.name, _strip_secrets(identifying | user))
    else:
        return _infer_from_variable_names(server.name, variables, user)
    digest = _hash_with_user(server.name, identifying, user)
    return Account(name=digest, environment=digest, stable_name=stable_name)


def _infer_from_variable_names(server_name: str, variables: dict[str, str], user: dict[str, str]) -> Account:
    volatile_names = {name for name in variables if name != "PWD" and _VOLATILE_VARIABLE.fullmatch(name)}
    non_volatile = {name: value for name, value in variables.items() if name not in volatile_names}
    identifying = {name: value for name, value in non_volatile.items() if _IDENTIFYING_VARIABLE.search(name)}
    relevant = {name: value for name, value in variables.items() if not _PROCESS_VARIABLE.fullmatch(name)}
    is_ambiguous = is_legacy_digest_ambiguous(volatile_names)
    return Account(
        name=_hash_with_user(server_name, identifying, user),
        environment=_hash_with_user(server_name, relevant | _FORMAT_MARKER, user),
        stable_name=_hash_values(server_name, _strip_secrets(identifying)),
        full_environment=short_digest(json.dumps(_replace_jwts_with_users(variables), sort_keys=True)),
        legacy_environment=None if is_ambiguous else _hash_with_user(server_name, non_volatile, user),  # up to 0.4.0
    )


def _hash_with_user(server_name: str, values: dict[str, str], user: dict[str, str]) -> str:
    return _hash_values(server_name, _replace_jwts_with_users(values) | user)


def _replace_jwts_with_users(values: dict[str, str]) -> dict[str, str]:
    """The client runs on this machine, so the claims are trusted without verification."""
    return {name: _parse_jwt_user(value) or value for name, value in values.items()}


def _parse_jwt_user(value: str) -> str | None:
    """Return the user named by a JWT (with or without "Bearer"), or None for any other value."""
    claims = parse_jwt_claims(value) or parse_jwt_claims(f"Bearer {value}")
    return None if not claims else derive_user_name(claims)


def _strip_secrets(values: dict[str, str]) -> dict[str, str]:
    """Keep only what survives a token rotation: user names and non-secret values."""
    stable_values = {}
    for name, value in values.items():
        user = value if name == _USER_KEY else _parse_jwt_user(value)
        if user:
            stable_values[name] = strip_digest(user)
        elif not _SECRET_NAME.search(name):
            stable_values[name] = _URL_PASSWORD.sub(r"\1@", value)
    return stable_values


def _hash_values(server_name: str, values: dict[str, str]) -> str:
    return "" if not values else scrypt_digest(server_name, json.dumps(values, sort_keys=True))


@lru_cache(maxsize=1_000)
def scrypt_digest(server_name: str, text: str) -> str:
    """Hash `text`, salted with the server's name so that all machines sharing a log get the same digest."""
    salt = f"epochfence/{server_name}".encode()
    return hashlib.scrypt(text.encode(), salt=salt, n=1 << 13, r=8, p=1, dklen=_DIGEST_BYTES).hex()
