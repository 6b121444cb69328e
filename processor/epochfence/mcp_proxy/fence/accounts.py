"""Tells the accounts of a config's clients apart. Keys and undos belong to an account.

A server behind a URL knows a client by its headers and its authorization. A command gets the client's whole
environment and working directory, and the proxy cannot know which parts matter. If the config does not name them in
`account`, each variable is one of three kinds:

1. It is known by its exact name to describe only the terminal or the process, such as `SHLVL`. It is ignored. Even
   so, an undo gets the values of the call's own client for as long as the daemon has them.
2. Its name looks like a credential or a place, such as `GITHUB_TOKEN`. Another value is another account.
3. Any other variable, and the working directory. With another value it is not known whether the account is the same.
   So the client does not get the other's answer, does not repeat its call, and does not run its undo.

A token that is a JWT counts as the user whom it names. Any other token names nobody, so `account_keys` looks out for a
key that comes again with a new one.

Only short digests are stored. They are slow to compute, so that a weak password is hard to guess from them.
"""

import hashlib
import json
import re
from functools import lru_cache

from epochfence.compat.mcp_proxy.stored_state import is_digest_of_0_4_ambiguous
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
"""These families often change between two windows, so they are at most of kind 3. Stored call_ids depend on this."""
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
    """The account of a client. It takes some 100 ms the first time. Raises ServerNotStartedError.

    `naming` are the values that name an account, and `relevant` all values that may matter (kinds 2 and 3 above).
    """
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
        released=None if is_digest_of_0_4_ambiguous(variables.keys() - steady.keys()) else digest_with_user(steady),
    )


def _users(values: dict[str, str]) -> dict[str, str]:
    """The values, with its user in place of each JWT. The client runs on this machine, so its claims are believed."""
    return {name: _user_of(value) or value for name, value in values.items()}


def _user_of(value: str) -> str | None:
    """The user whom a JWT names, with or without "Bearer" in front. None for any other value."""
    claims = claims_of(value) or claims_of(f"Bearer {value}")
    return None if not claims else user_in(claims)


def _lasting(values: dict[str, str]) -> dict[str, str]:
    """The part of the values that stays when a token is replaced: users' names, and values without their secrets."""
    lasting = {}
    for name, value in values.items():
        user = value if name == _USER else _user_of(value)
        if user:
            lasting[name] = without_digest(user)
        elif not _IS_A_SECRET.search(name):
            lasting[name] = _PASSWORD_IN_A_URL.sub(r"\1@", value)
    return lasting


def _digest(server: str, values: dict[str, str]) -> str:
    """A short digest of the values for the server with this name. Empty if there are no values."""
    return "" if not values else slow_digest(server, json.dumps(values, sort_keys=True))


@lru_cache(maxsize=1_000)
def slow_digest(server: str, text: str) -> str:
    """The scrypt digest of a text. The salt is the server's name, so that all machines of a log get the same."""
    salt = f"epochfence/{server}".encode()
    return hashlib.scrypt(text.encode(), salt=salt, n=1 << 13, r=8, p=1, dklen=_DIGEST_BYTES).hex()
