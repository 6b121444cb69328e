"""Keeps the outcomes of releases between runs. A release's code is frozen, and the table's clock is deterministic."""

import os
import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from tests.support.processes.verbs import ROOT
from tests.support.runner import rotation

TABLE = Path(__file__).parent
_NOT_PLAYED = ("__main__.py", "cache.py", "corrections.py")


def play_once(commit: str, play: Callable[[], str]) -> str:
    """The report of `play`, from an earlier run if its inputs are unchanged. `make test-release` always plays."""
    folder = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "epochfence-tests")
    path = folder / f"{commit}-{_hash_inputs()}.json"
    if path.exists() and os.environ.get(rotation.VARIABLE) != rotation.ALL:
        return path.read_text("utf-8")
    report = play()
    with suppress(OSError):  # without a writable cache, the next run plays again
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile("w", encoding="utf-8", dir=folder, delete=False) as draft:
            draft.write(report)
        Path(draft.name).replace(path)
    return report


def _hash_inputs() -> str:
    digest = sha256(sys.version.encode())
    for path in (ROOT / "constraints" / "main.txt", *sorted(TABLE.rglob("*.py"))):
        if path.name not in _NOT_PLAYED:
            digest.update(path.read_bytes())
    return digest.hexdigest()[:32]
