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
from epochfence.mcp_proxy.state_directory import get_generated_configs_directory
from epochfence.system.files import replace_file
from epochfence.text.toml_text import format_toml_lines

_LAUNCHER = re.compile(r"bunx?|deno|dlx|docker|env|exec|node|npm|npx|pipx|pnpm|python[\d.]*|run|tool|uvx?|yarn")
_FLAGS = ("-y", "--yes", "-m", "-i", "--rm")
"""Options after which the next argument may be the server's name."""
_MAX_NAME_LENGTH = 40


def is_url(command: list[str]) -> bool:
    return len(command) == 1 and command[0].startswith(("http://", "https://"))


def _to_server_keys(command: list[str]) -> dict[str, str | list[str]]:
    return {"url": command[0]} if is_url(command) else {"command": command}


def format_server_table(name: str, command: list[str]) -> list[str]:
    return ["[server]", *format_toml_lines({"name": name, **_to_server_keys(command)})]


def write_default_config(command: list[str]) -> Path:
    """Write the config if needed, export the command for the daemon, and return the path. Raises UsageError."""
    name = f"{_derive_server_name(command)}-{hashlib.sha256(json.dumps(command).encode()).hexdigest()[:8]}"
    path = get_generated_configs_directory() / f"{name}.toml"
    os.environ[SERVER_VARIABLE] = json.dumps(_to_server_keys(command))
    text = "\n".join([*format_server_table(name, [MASK]), 'other_tools = "finish"', ""])  # all but read-only tools
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        if not path.exists() or path.read_bytes() != text.encode():
            replace_file(path, text, private=True)
    except OSError as error:
        advice = "Set XDG_STATE_HOME to a writable directory"
        raise UsageError(f"cannot write {error.filename}: {error.strerror}. {advice}") from None
    return path


def _derive_server_name(command: list[str]) -> str:
    if is_url(command):
        try:
            name = urlsplit(command[0]).hostname or ""
        except ValueError:
            raise UsageError("the URL has no valid host and port: write it as https://mcp.example.com/mcp") from None
    else:
        name = _find_program_name(command)
    return re.sub(r"[^\w.-]+", "-", name, flags=re.ASCII).strip(".-")[:_MAX_NAME_LENGTH] or "server"


def _find_program_name(command: list[str]) -> str:
    """Return the server program's bare name, such as "files" for `npx -y @acme/files@1.2`, or "" if there is none."""
    is_option_value = False
    for argument in command:
        name = PurePath(argument).name
        is_option = argument.startswith("-")
        if not (is_option_value or is_option or "=" in argument or _LAUNCHER.fullmatch(name)):
            return re.sub(r"(\.[cm]?[jt]s|\.py|@.*|:.*)$", "", name)
        is_option_value = is_option and "=" not in argument and argument not in _FLAGS
    return ""
