"""Generates the default config for `epochfence mcp -- COMMAND`, which fences every tool that may write.

The daemon and `mcp status` identify a server by its config path, so each command gets a file in the state directory.
The command may contain secrets, so the file holds a placeholder, and an environment variable passes on the real one.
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
_OPTIONS_WITHOUT_A_VALUE = ("-y", "--yes", "-m", "-i", "--rm")
"""Options after which the next argument may be the server's name."""
_NAME_CHARACTERS = 40


def is_url(command: list[str]) -> bool:
    return len(command) == 1 and command[0].startswith(("http://", "https://"))


def server_table(name: str, command: list[str]) -> list[str]:
    if is_url(command):
        return ["[server]", *key_lines({"name": name, "url": command[0]})]
    return ["[server]", *key_lines({"name": name, "command": command})]


def write_config_for(command: list[str]) -> Path:
    """Write the config if needed, export the command for the daemon, and return the path. Raises UsageError."""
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
    """Return a short name based on the host, package or program."""
    if is_url(command):
        try:
            name = urlsplit(command[0]).hostname or ""
        except ValueError:
            raise UsageError("the URL has no valid host and port") from None
    else:
        name = _program_in(command)
    return re.sub(r"[^\w.-]+", "-", name, flags=re.ASCII).strip(".-")[:_NAME_CHARACTERS] or "server"


def _program_in(command: list[str]) -> str:
    """Return the server program without its directory, extension or version, or "" if there is none.

    For example, `npx -y @acme/files@1.2` gives "files".
    """
    is_value_of_option = False
    for word in command:
        name = PurePath(word).name
        is_option = word.startswith("-")
        if not (is_value_of_option or is_option or "=" in word or _STARTS_A_PROGRAM.fullmatch(name)):
            return re.sub(r"(\.[cm]?[jt]s|\.py|@.*|:.*)$", "", name)
        is_value_of_option = is_option and "=" not in word and word not in _OPTIONS_WITHOUT_A_VALUE
    return ""
