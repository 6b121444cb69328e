"""Works out which backend account a client of the MCP proxy uses. `Account` explains the resulting digests.

Suppose that two editors share the proxy, each with its own `GITHUB_TOKEN`. Neither may receive the other's results, and
an undo must run with the credentials that made the call. So the daemon calls `identify_account` for each client.

That is simple if the config lists the identifying variables in `account`, or if the server uses HTTP and so sees only
headers. But a subprocess server inherits the client's whole environment and working directory, and the proxy must guess
from the variables' names which ones matter.

A JWT counts as the user that it names, so refreshing it keeps the account. Stored digests use scrypt, which makes weak
passwords hard to brute-force.
"""

import hashlib
import json
import re
from functools import lru_cache

from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.stored_state import is_legacy_digest_ambiguous
from epochfence.mcp_proxy.transport.account import Account
from epochfence.mcp_proxy.transport.servers import Handshake, resolve_environment, resolve_headers
from epochfence.mcp_proxy.transport.token_owners import derive_user_name, parse_jwt_claims, short_digest, strip_digest

_IRRELEVANT_VARIABLE = re.compile(
    r"_|PATH|MANPATH|INFOPATH|OLDPWD|SHLVL|SHELL|LANG|LANGUAGE|LC_(ALL|CTYPE)|COLUMNS|LINES|WINDOWID|EDITOR|VISUAL"
    r"|PAGER|PS[1-4]|LS_COLORS|COLORTERM|COLORFGBG|TERM|TERM_PROGRAM(_VERSION)?|I?TERM_SESSION_ID|TMUX_PANE|GPG_TTY"
    r"|SSH_(TTY|CLIENT|CONNECTION|AUTH_SOCK|AGENT_PID)|INVOCATION_ID|JOURNAL_STREAM|SYSTEMD_EXEC_PID|XDG_SESSION_ID"
    r"|DESKTOP_STARTUP_ID|GIO_LAUNCHED_DESKTOP_FILE_PID|GNOME_TERMINAL_(SCREEN|SERVICE)|KITTY_(PID|WINDOW_ID)"
    r"|WEZTERM_PANE|WT_SESSION|WSL_INTEROP|XAUTHORITY|SESSION_MANAGER|SECURITYSESSIONID|XPC_SERVICE_NAME"
    r"|VSCODE_(PID|IPC_HOOK|IPC_HOOK_CLI|GIT_IPC_HANDLE)|CURSOR_TRACE_ID|CLAUDE_CODE_(SSE_PORT|SESSION_ID)"
    r"|XDG_STATE_HOME|EPOCHFENCE_\w+"
)
"""Terminal and process details that are known not to select an account. `account_digest` omits only these."""
_VOLATILE_VARIABLE = re.compile(
    r"_|PATH|MANPATH|INFOPATH|(OLD)?PWD|SHLVL|SHELL|HOSTNAME|LANG(UAGE)?|TZ|TE?MP(DIR)?|COLUMNS|LINES|DISPLAY"
    r"|WINDOW(ID)?|EDITOR|VISUAL|PAGER|LESS\w*|PS\d|STY|MAIL|\w*COLORS?|COLOR\w+|INVOCATION_ID|JOURNAL_STREAM"
    r"|(TERM|TMUX|PYTHON|ZELLIJ|CLAUDECODE)\w*|\w+_(PID|PPID|TTY|TRACE_ID|STARTUP_ID|SESSION_ID|WINDOW_ID)"
    r"|XDG_(?!DATA_HOME|CONFIG_HOME)\w+|(LC|SSH|DBUS|GPG|GNOME|GIO|GTK|KDE|KONSOLE|WAYLAND|ITERM|KITTY|WEZTERM|WT"
    r"|ALACRITTY|WSL|XPC|__CF|SYSTEMD|VSCODE|CURSOR|ELECTRON|CLAUDE_CODE|PYTEST|EPOCHFENCE|npm|NPM_CONFIG|PIP|UV)_\w+"
    r"|XAUTHORITY|SESSION_MANAGER|SECURITYSESSIONID"
)
"""A broader list, of variables that often differ between one user's terminal windows.

`credentials_digest` omits them even if they look identifying, like `SSH_HOST`. Otherwise each window would count as its
own account, and calls would not be deduplicated across them. Stored call ids depend on that digest, so this list must
not change.
"""
_IDENTIFYING_VARIABLE = re.compile(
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
    # If the client has a token for an HTTP server, the token's owner is hashed like one more variable.
    user = {_USER_KEY: handshake.user} if handshake.user else {}
    if server.account is not None:
        identifying = {name: variables[name] for name in server.account if name in variables}
        # The config declares that these values tell accounts apart, so even secret ones count for `identity_digest`.
        identity_digest = _hash_values(server.name, _replace_jwts_with_users(identifying) | _strip_secrets(user))
    elif server.command is None:  # an HTTP server
        identifying = {name.lower(): value for name, value in resolve_headers(server, handshake).items()}
        identity_digest = _hash_values(server.name, _strip_secrets(identifying | user))
    else:
        return _infer_from_variable_names(server.name, variables, user)
    # Nothing was guessed, so no other value can matter, and `account_digest` equals `credentials_digest`.
    digest = _hash_with_user(server.name, identifying, user)
    is_forwarded = handshake.forwarded_token is not None
    return Account(digest, account_digest=digest, identity_digest=identity_digest, is_forwarded=is_forwarded)


def _infer_from_variable_names(server_name: str, variables: dict[str, str], user: dict[str, str]) -> Account:
    # The working directory is exempt because the legacy digest, which hashes `non_volatile`, includes it.
    volatile_names = {name for name in variables if name != "PWD" and _VOLATILE_VARIABLE.fullmatch(name)}
    non_volatile = {name: value for name, value in variables.items() if name not in volatile_names}
    identifying = {name: value for name, value in non_volatile.items() if _IDENTIFYING_VARIABLE.search(name)}
    relevant = {name: value for name, value in variables.items() if not _IRRELEVANT_VARIABLE.fullmatch(name)}
    # Releases up to 0.4.0 ignored all volatile variables, although one such as `SSH_HOST` may select another backend.
    is_ambiguous = is_legacy_digest_ambiguous(volatile_names)
    return Account(
        credentials_digest=_hash_with_user(server_name, identifying, user),
        account_digest=_hash_with_user(server_name, relevant | _FORMAT_MARKER, user),
        identity_digest=_hash_values(server_name, _strip_secrets(identifying)),
        exact_digest=short_digest(json.dumps(_replace_jwts_with_users(variables), sort_keys=True)),
        legacy_digest=None if is_ambiguous else _hash_with_user(server_name, non_volatile, user),
    )


def _hash_with_user(server_name: str, values: dict[str, str], user: dict[str, str]) -> str:
    return _hash_values(server_name, _replace_jwts_with_users(values) | user)


def _replace_jwts_with_users(values: dict[str, str]) -> dict[str, str]:
    """The client runs on this machine, so the claims are trusted without verification."""
    return {name: _parse_jwt_user(value) or value for name, value in values.items()}


def _parse_jwt_user(value: str) -> str | None:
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
