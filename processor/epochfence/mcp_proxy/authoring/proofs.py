"""Remembers the undos that `probe` has shown right. `check --apply` activates an undo only if it finds it here.

The file has an entry for each tool: a digest of the server and the guess, and the keys that were proven.
"""

import hashlib
import json
from contextlib import suppress
from pathlib import Path
from typing import Any

from epochfence.mcp_proxy.authoring.undo_guessing import UndoGuess
from epochfence.mcp_proxy.config import ServerConfig, ToolConfig
from epochfence.mcp_proxy.state_directory import place_of
from epochfence.system.files import replace_file

_PROBE_VERSION = 2
"""Part of each digest. A proof of an earlier probe, which tried fewer cases, does not count."""


def remember_proof(path: Path, server: ServerConfig, name: str, guess: UndoGuess | None, table: dict[str, Any]) -> None:
    """Store the keys that a probe has shown right for the tool `name`. `guess` is None if the config had the undo."""
    proofs = _proofs(path)
    proofs[name] = {"of": _digest(server, guess), "server": _digest(server, None), "table": table}
    file = place_of(path).make().proven
    replace_file(file, json.dumps(proofs))


def proof_of(path: Path, server: ServerConfig, name: str, guess: UndoGuess) -> dict[str, Any] | None:
    """The proven keys. None if there was no probe of this guess with this server."""
    proof = _proofs(path).get(name, {})
    return None if proof.get("of") != _digest(server, guess) else dict(proof["table"])


def is_proven(path: Path, server: ServerConfig, name: str, configured: ToolConfig) -> bool:
    """Whether a probe with this server has shown the `undo` of this table right."""
    proof = _proofs(path).get(name, {})
    if proof.get("server") != _digest(server, None):
        return False
    proven_keys = proof["table"]
    return (proven_keys.get("undo"), proven_keys.get("undo_arguments", {})) == (
        configured.undo,
        configured.undo_arguments,
    )


def _proofs(path: Path) -> dict[str, Any]:
    """The stored proofs for the config at `path`, by the names of the tools. Empty if the file cannot be read."""
    with suppress(OSError, ValueError, TypeError):
        return dict(json.loads(place_of(path).proven.read_text("utf-8")))
    return {}


def _digest(server: ServerConfig, guess: UndoGuess | None) -> str:
    """A digest of the server and a guess. A proof counts only while both are the same as in its probe."""
    text = json.dumps([_PROBE_VERSION, server.command, server.url, guess], sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()
