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
from epochfence.mcp_proxy.state_directory import place_of
from epochfence.system.files import replace_file

_PROBE_VERSION = 2
"""Invalidates proofs from older probes, which tested fewer cases."""


def remember_proof(path: Path, server: ServerConfig, name: str, guess: UndoGuess | None, table: dict[str, Any]) -> None:
    """Store a tool's verified keys. `guess` is None if the undo came from the config."""
    proofs = _proofs(path)
    proofs[name] = {"of": _digest(server, guess), "server": _digest(server, None), "table": table}
    file = place_of(path).make().proven
    replace_file(file, json.dumps(proofs))


def proof_of(path: Path, server: ServerConfig, name: str, guess: UndoGuess) -> dict[str, Any] | None:
    """Return the verified keys, or None if this guess has not been probed on this server."""
    proof = _proofs(path).get(name, {})
    return None if proof.get("of") != _digest(server, guess) else dict(proof["table"])


def is_proven(path: Path, server: ServerConfig, name: str, configured: ToolConfig) -> bool:
    """Whether the configured undo has been verified on this server."""
    proof = _proofs(path).get(name, {})
    if proof.get("server") != _digest(server, None):
        return False
    proven_keys = proof["table"]
    return (proven_keys.get("undo"), proven_keys.get("undo_arguments", {})) == (
        configured.undo,
        configured.undo_arguments,
    )


def _proofs(path: Path) -> dict[str, Any]:
    with suppress(OSError, ValueError, TypeError):
        return dict(json.loads(place_of(path).proven.read_text("utf-8")))
    return {}


def _digest(server: ServerConfig, guess: UndoGuess | None) -> str:
    text = json.dumps([_PROBE_VERSION, server.command, server.url, guess], sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()
