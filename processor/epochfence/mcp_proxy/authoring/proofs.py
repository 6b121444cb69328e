"""Stores *proofs*: the undos that `mcp probe` has verified. `check --apply` activates only these.

The file maps each tool name to `table` (the verified config keys), `of` (a fingerprint of the server and the guessed
undo) and `server` (a fingerprint of the server alone). A changed fingerprint invalidates the proof.
"""

import hashlib
import json
from contextlib import suppress
from pathlib import Path
from typing import Any

from epochfence.mcp_proxy.authoring.undo_guessing import UndoGuess
from epochfence.mcp_proxy.config import ServerConfig, ToolConfig
from epochfence.mcp_proxy.state_directory import get_daemon_files
from epochfence.system.files import replace_file

_PROBE_VERSION = 2
"""Invalidates proofs from older probes, which tested fewer cases."""


def save_proof(
    config_path: Path, server: ServerConfig, tool: str, guess: UndoGuess | None, table: dict[str, Any]
) -> None:
    """Store a tool's verified keys. `guess` is None if the undo came from the config."""
    proofs = _load_proofs(config_path)
    proofs[tool] = {"of": _fingerprint(server, guess), "server": _fingerprint(server, None), "table": table}
    file = get_daemon_files(config_path).create().verified_undos
    replace_file(file, json.dumps(proofs))


def load_proven_keys(config_path: Path, server: ServerConfig, tool: str, guess: UndoGuess) -> dict[str, Any] | None:
    """Return the verified keys, or None if this guess has not been probed on this server."""
    proof = _load_proofs(config_path).get(tool, {})
    return None if proof.get("of") != _fingerprint(server, guess) else dict(proof["table"])


def is_proven(config_path: Path, server: ServerConfig, tool: str, tool_config: ToolConfig) -> bool:
    proof = _load_proofs(config_path).get(tool, {})
    if proof.get("server") != _fingerprint(server, None):
        return False
    proven_keys = proof["table"]
    is_same_tool = proven_keys.get("undo") == tool_config.undo
    return bool(is_same_tool and proven_keys.get("undo_arguments", {}) == tool_config.undo_arguments)


def _load_proofs(config_path: Path) -> dict[str, Any]:
    with suppress(OSError, ValueError, TypeError):
        return dict(json.loads(get_daemon_files(config_path).verified_undos.read_text("utf-8")))
    return {}


def _fingerprint(server: ServerConfig, guess: UndoGuess | None) -> str:
    text = json.dumps([_PROBE_VERSION, server.command, server.url, guess], sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()
