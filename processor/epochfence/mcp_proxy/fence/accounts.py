"""Derives a client's account from its credentials, so that keys and undos never cross accounts.

An HTTP server identifies a client by its headers. A subprocess server inherits the client's whole environment and
working directory, and the proxy cannot know which parts matter. Unless the config lists them in `account`, variables
are classified by name:

1. Terminal or process details, such as `SHLVL`, do not affect the account. An undo still gets the original client's
   values while the daemon has them.
2. Credentials and addresses, such as `GITHUB_TOKEN`, identify the account (`Account.name`).
3. All others, and the working directory, might matter (`Account.environment`). Clients that differ in them do not
   receive each other's results, repeat each other's calls, or run each other's undos.

A JWT is replaced by the user it names, so refreshing it keeps the account. `account_keys` handles the rotation of
opaque tokens. Only short scrypt digests are stored, which makes weak passwords hard to brute-force.
"""

import hashlib
import json
import re
from functools import lru_cache

from epochfence.compat.mcp_proxy.stored_state import is_legacy_digest_ambiguous
from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.transport.servers import Greeting, environment_for, headers_for
from epochfence.mcp_proxy.transport.session import Account
from epochfence.mcp_proxy.transport.token_owners import claims_of, digest, user_in, without_digest

_OF_THE_PROCESS = re.compile(
    r"_|PATH|MANPATH|INFOPATH|OLDPWD|SHLVL|SHELL|LANG|LANGUAGE|LC_(ALL|CTYPE)|COLUMNS|LINES|WINDOWID|EDITOR|VISUAL"
    r"|PAGER|PS[1-4]|LS_COLORS|COLORTERM|COLORFGBG|TERM|TERM_PROGRAM(_VERSION)?|I?TERM_SESSION_ID|TMUX_PANE|GPG_TTY"
    r"|SSH_(TTY|CLIENT|CONNECTION|AUTH_SOCK|AGENT_PID)|INVOCATION_ID|JOURNAL_STREAM|SYSTEMD_EXEC_PID|XDG_SESSION_ID"
    r"|DESKTOP_STARTUP_ID|GIO_LAUNCHED_DESKTOP_FILE_PID|GNOME_TERMINAL_(SCREEN|SERVICE)|KITTY_(PID|WINDOW_ID)"
    r"|WEZTERM_PANE|WT_SESSION|WSL_INTEROP|XAUTHORITY|SESSION_MANAGER|SECURITYSESSIONID|XPC_SERVICE_NAME"
    r"|VSCODE_(PID|IPC_HOOK|IPC_HOOK_CLI|GIT_IPC_HANDLE)|CURSOR_TRACE_ID|CLAUDE_CODE_(SSE_PORT|SESSION_ID)"
    r"|XDG_STATE_HOME|EPOCHFENCE_\w+"
)
_NEVER_IN_A_NAME = re.compile(
    r"_|PATH|MANPATH|INFOPATH|(OLD)?PWD|SHLVL|SHELL|HOSTNAME|LANG(UAGE)?|TZ|TE?MP(DIR)?|COLUMNS|LINES|DISPLAY"
    r"|WINDOW(ID)?|EDITOR|VISUAL|PAGER|LESS\w*|PS\d|STY|MAIL|\w*COLORS?|COLOR\w+|INVOCATION_ID|JOURNAL_STREAM"
    r"|(TERM|TMUX|PYTHON|ZELLIJ|CLAUDECODE)\w*|\w+_(PID|PPID|TTY|TRACE_ID|STARTUP_ID|SESSION_ID|WINDOW_ID)"
    r"|XDG_(?!DATA_HOME|CONFIG_HOME)\w+|(LC|SSH|DBUS|GPG|GNOME|GIO|GTK|KDE|KONSOLE|WAYLAND|ITERM|KITTY|WEZTERM|WT"
    r"|ALACRITTY|WSL|XPC|__CF|SYSTEMD|VSCODE|CURSOR|ELECTRON|CLAUDE_CODE|PYTEST|EPOCHFENCE|npm|NPM_CONFIG|PIP|UV)_\w+"
    r"|XAUTHORITY|SESSION_MANAGER|SECURITYSESSIONID"
)
"""These often differ between terminal windows, so they never identify an account. Stored call ids depend on this."""
_NAMES_AN_ACCOUNT = re.compile(
    r"(^|_)(ACCOUNT|TENANT|PROFILE|WORKSPACE|ORG|ORGANI[SZ]ATION|TEAM|PROJECT|DATABASE|DB|DSN|URL|URI|EMAIL"
    r"|(API)?KEY|TOKEN|PAT|SECRET|(PG)?PASSWORD|CREDENTIALS?)(_|$)|._(USER|USERNAME|HOST)$",
    re.IGNORECASE,
)
_IS_A_SECRET = re.compile(
    r"(^|[_-])((API)?KEY|TOKEN|PAT|SECRET|(PG)?PASSWORD|CREDENTIALS?|AUTH(ORIZATION)?|COOKIE)([_-]|$)", re.IGNORECASE
)
_PASSWORD_IN_A_URL = re.compile(r"(://[^:/@]*):[^/]*@")
_USER = "=user"
_DIGEST_BYTES = 8


def account_of(server: ServerConfig, greeting: Greeting) -> Account:
    """Compute a client's account digests. Takes about 100 ms until cached. Raises ServerNotStartedError."""
    variables = {**environment_for(server, greeting), "PWD": greeting.directory}
    user = {_USER: greeting.user} if greeting.user else {}

    def digest_with_user(values: dict[str, str]) -> str:
        return _digest(server.name, _users(values) | user)

    if server.account is not None:
        naming = {name: variables[name] for name in server.account if name in variables}
        lasting = _digest(server.name, _users(naming) | _lasting(user))
        return Account(digest_with_user(naming), digest_with_user(naming), lasting)
    if server.command is None:
        naming = {name.lower(): value for name, value in headers_for(server, greeting).items()}
        lasting = _digest(server.name, _lasting(naming | user))
        return Account(digest_with_user(naming), digest_with_user(naming), lasting)
    steady = {name: value for name, value in variables.items() if name == "PWD" or not _NEVER_IN_A_NAME.fullmatch(name)}
    naming = {name: value for name, value in steady.items() if _NAMES_AN_ACCOUNT.search(name)}
    relevant = {name: value for name, value in variables.items() if not _OF_THE_PROCESS.fullmatch(name)}
    return Account(
        name=digest_with_user(naming),
        environment=digest_with_user(relevant | {"=format": "5"}),
        lasting=_digest(server.name, _lasting(naming)),
        process=digest(json.dumps(_users(variables), sort_keys=True)),
        released=None if is_legacy_digest_ambiguous(variables.keys() - steady.keys()) else digest_with_user(steady),
    )


def _users(values: dict[str, str]) -> dict[str, str]:
    """The client runs on this machine, so the claims are trusted without verification."""
    return {name: _user_of(value) or value for name, value in values.items()}


def _user_of(value: str) -> str | None:
    """Return the user named by a JWT (with or without "Bearer"), or None for any other value."""
    claims = claims_of(value) or claims_of(f"Bearer {value}")
    return None if not claims else user_in(claims)


def _lasting(values: dict[str, str]) -> dict[str, str]:
    """Keep only what survives a token rotation: user names and non-secret values."""
    lasting = {}
    for name, value in values.items():
        user = value if name == _USER else _user_of(value)
        if user:
            lasting[name] = without_digest(user)
        elif not _IS_A_SECRET.search(name):
            lasting[name] = _PASSWORD_IN_A_URL.sub(r"\1@", value)
    return lasting


def _digest(server: str, values: dict[str, str]) -> str:
    return "" if not values else slow_digest(server, json.dumps(values, sort_keys=True))


@lru_cache(maxsize=1_000)
def slow_digest(server: str, text: str) -> str:
    """Hash `text`, salted with the server's name so that all machines sharing a log get the same digest."""
    salt = f"epochfence/{server}".encode()
    return hashlib.scrypt(text.encode(), salt=salt, n=1 << 13, r=8, p=1, dklen=_DIGEST_BYTES).hex()
