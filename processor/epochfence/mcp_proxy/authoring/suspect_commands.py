"""Hints for the two commands in the proxy's config: the one that starts the server, and the one that sends alerts.

The server's command is a list that runs without a shell, so in `["server", ">", "out.log"]` nothing is redirected. The
alert command does run in a shell, but from the config's directory, where its script may not be found.
"""

import os
import re
import shutil
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

_FIX_BY_SHELL_SYNTAX = {
    # As in: 2>&1
    r"^(&&?|\|\|?|;|<|[12&]?>>?(&\d|[a-z./~]\S*)?)$": 'the server gets >, | or && as text. Write ["sh", "-c", "..."]',
    # As in: --token=$TOKEN
    r"^\S*\$\{[A-Z_]|^(\S*[=/:])?\$[A-Z_]{2,}\b": "variables are not expanded. Write the value, or use `env`",
    # As in: ${workspaceFolder}
    r"^\S*(\$\{(env:|input:|workspace|userHome)|\{\{[A-Z_]+\}\})": "a client's placeholder stays text. Write the value",
    # As in: sqlite:///~/data.db
    r"^(\w+=|\w+:///?)~/": "~ is expanded only at the start of an argument. Write an absolute path",
    # As in: --name='my app'
    r"^(--[\w-]+=)?'.*'$": "the server gets the inner quotes too. Remove them",
}
_SHELL_WORD = re.compile(r"(.*/)?((ba|da|z|fi|s)?sh|wsl|cmd|pwsh|powershell|cross-env|dotenv)(\.exe)?|-c|-S")
"""After such a word in a command, another program may interpret the arguments."""


def find_shell_syntax(command: list[str]) -> Iterator[str]:
    for previous, argument in pairwise(command):
        if _SHELL_WORD.fullmatch(previous):
            return
        is_delimiter = previous.startswith("-") and argument in ("|", ";")
        if not is_delimiter and previous != "--header":  # mcp-remote expands the variables in its headers
            yield from (fix for syntax, fix in _FIX_BY_SHELL_SYNTAX.items() if re.search(syntax, argument))


def check_alert_command(command: str, directory: Path) -> str | None:
    """Return a warning if the daemon, which runs in `directory`, cannot start the command. Never quotes it."""
    if re.fullmatch(r"[\w.]+(:\w+|\(\))", command):
        return 'takes a shell command, not a Python function. Write a command such as "python3 alert.py"'
    match = re.match(r"((?:python[\d.]*|node|bash|sh) +)?([\w.~/][\w./-]*)( |$)", command)
    if match is None or "||" in command:  # shell syntax, or a script with a fallback
        return None
    interpreter, script = match[1], match[2]
    has_suffix = script.endswith((".sh", ".py", ".js", ".rb"))
    if not has_suffix and (interpreter or "/" not in script):  # may be a builtin, or on the client's PATH
        return None
    if "/" not in script and shutil.which(script):
        return None
    path = directory / os.path.expanduser(script)  # noqa: PTH111 (Path.expanduser raises for an unknown user)
    if not os.access(path, os.F_OK):
        return "names a script that is not found. Write its absolute path, or its path from the config's directory"
    if not interpreter and "/" not in script:
        return "names a script that is not on PATH. Put ./ before its name"
    if not interpreter and not os.access(path, os.X_OK):
        return "names a script that is not executable. Run `chmod +x` on it"
    return None
