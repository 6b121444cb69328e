"""`epochfence mcp -- COMMAND`: writes the config that a server without one gets. It finishes every tool with an effect.

The daemon and `mcp status` know a server by the path of its config. So each command has one file, in the state
directory. A command line may hold a secret, so the file has only a mask, and the daemon gets the command in a variable.
"""

import hashlib
import json
import os
import re
from pathlib import Path, PurePath
from urllib.parse import urlsplit

from epochfence.errors import UsageError
from epochfence.mcp_proxy.client_environment import MASK, SERVER_VARIABLE
from epochfence.mcp_proxy.state_directory import written_configs_folder
from epochfence.system.files import replace_file
from epochfence.text.toml_text import key_lines

_STARTS_A_PROGRAM = re.compile(r"bunx?|deno|dlx|docker|env|exec|node|npm|npx|pipx|pnpm|python[\d.]*|run|tool|uvx?|yarn")
"""These words of a command line do not name the server. A later word does."""
_OPTIONS_WITHOUT_A_VALUE = ("-y", "--yes", "-m", "-i", "--rm")
"""The word after one of these options may be the server's name."""
_NAME_CHARACTERS = 40


def is_url(command: list[str]) -> bool:
    """Whether the words that name a server are a URL, and not a command line."""
    return len(command) == 1 and command[0].startswith(("http://", "https://"))


def server_table(name: str, command: list[str]) -> list[str]:
    """The lines of the table `[server]` for a command line or a URL."""
    if is_url(command):
        return ["[server]", *key_lines({"name": name, "url": command[0]})]
    return ["[server]", *key_lines({"name": name, "command": command})]


def write_config_for(command: list[str]) -> Path:
    """Write the config for a command line or a URL, unless it exists, and return its path. Raises UsageError."""
    name = f"{_name_in(command)}-{hashlib.sha256(json.dumps(command).encode()).hexdigest()[:8]}"
    path = written_configs_folder() / f"{name}.toml"
    os.environ[SERVER_VARIABLE] = json.dumps({"url": command[0]} if is_url(command) else {"command": command})
    text = "\n".join([*server_table(name, [MASK]), 'other_tools = "finish"', ""])
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        if not path.exists() or path.read_bytes() != text.encode():
            replace_file(path, text, private=True)
    except OSError as error:
        raise UsageError(f"cannot write {error.filename}: {error.strerror}. See XDG_STATE_HOME") from None
    return path


def _name_in(command: list[str]) -> str:
    """A short name for the log: the host, the package or the program. Options and variables are left out."""
    if is_url(command):
        try:
            name = urlsplit(command[0]).hostname or ""
        except ValueError:
            raise UsageError("the URL has no valid host and port") from None
    else:
        name = _program_in(command)
    return re.sub(r"[^\w.-]+", "-", name, flags=re.ASCII).strip(".-")[:_NAME_CHARACTERS] or "server"


def _program_in(command: list[str]) -> str:
    """The first word of a command line that names the server, without its folder, file ending or version.

    Options, their values, variables and launchers such as `npx` are skipped. Empty if no word is left.
    """
    is_value_of_option = False
    for word in command:
        name = PurePath(word).name
        is_option = word.startswith("-")
        if not (is_value_of_option or is_option or "=" in word or _STARTS_A_PROGRAM.fullmatch(name)):
            return re.sub(r"(\.[cm]?[jt]s|\.py|@.*|:.*)$", "", name)
        is_value_of_option = is_option and "=" not in word and word not in _OPTIONS_WITHOUT_A_VALUE
    return ""
