"""On-disk state of the MCP proxy daemons, under `$XDG_STATE_HOME/epochfence/mcp/`.

Each config has a directory named after the digest of its path. Clients with different *contexts* (settings, resource
limits, sandbox; see `client_environment`) need separate daemons, which use sibling directories named
`<digest>.<random>`. In file names, `keeper` is the daemon and `door` is its Unix socket.
"""

import hashlib
import json
import os
import secrets
import socket
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from epochfence.errors import UsageError
from epochfence.system.files import replace_file
from epochfence.text.input import at_home

_SOCKET_PATH_MAX_BYTES = 100
_TEMPORARY = "epochfence-"
"""Unix socket paths have a length limit. A socket that would exceed it goes in a temporary directory instead."""


class RunningDaemon(NamedTuple):
    """The contents of `keeper.json`, which a daemon writes once it is listening."""

    config: str
    pid: int
    socket: str

    @property
    def is_alive(self) -> bool:
        with socket.socket(socket.AF_UNIX) as link:
            return link.connect_ex(self.socket) == 0


class DaemonFiles:
    """The paths in one daemon's state directory."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.shared = folder.with_suffix("")
        """The directory of the config's first daemon, which also holds the files shared with its siblings."""
        self.start_lock = self.shared / "start.lock"
        """Held by a client while it finds or starts a daemon, and by a daemon while it shuts down."""
        self.log = folder / "keeper.log"
        self.bodies = folder / "bodies"
        """Arguments and results too large for the event log."""
        self.servers = folder / "servers"
        self.observed = self.shared / "observed.json"
        self.proven = self.shared / "proven.json"
        self.warned = self.shared / "warned"
        self.other_tools = folder / "other_tools.json"
        """Names of unconfigured tools that were fenced through `other_tools = "finish"`."""
        self.owed = folder / "owed.json"
        self._state = folder / "keeper.json"
        self._context = folder / "context"
        self._name = folder / "name"

    def make(self) -> "DaemonFiles":
        """Create the directory with owner-only access, since it may hold tool results. Raises UsageError."""
        try:
            self.folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            self.start_lock.touch()
        except OSError as error:
            why = f"{error.filename}: {error.strerror}"
            raise UsageError(
                f"the fence must store its open calls, and cannot write {why}: see XDG_STATE_HOME"
            ) from None
        return self

    def with_siblings(self) -> "list[DaemonFiles]":
        """Return the directories of all daemons for this config, including this one."""
        return [
            DaemonFiles(folder) for folder in [self.shared, *sorted(self.shared.parent.glob(f"{self.shared.name}.*"))]
        ]

    def claim(self, context: list[str]) -> "DaemonFiles":
        """Find or allocate the directory for a client's context. The caller must hold the start lock.

        `context` is `[event log digest, full digest]`. Without an exact match, prefer the directory of an exited daemon
        that used the same event log, so that any calls it left open are recovered.
        """
        siblings = self.with_siblings()
        for files in siblings:
            if files._read_context() == context:
                return files
        free = (files for files in siblings if files._read_context()[:1] in ([], context[:1]) and not files.is_in_use)
        files = next(free, DaemonFiles(self.shared.with_suffix(f".{secrets.token_hex(3)}"))).make()
        replace_file(files._context, " ".join(context))
        return files

    def _read_context(self) -> list[str]:
        return self._context.read_text("utf-8").split() if self._context.exists() else []

    @property
    def is_in_use(self) -> bool:
        running = self.running()
        return running is not None and running.is_alive

    def running(self) -> RunningDaemon | None:
        """Return the details of the most recently started daemon, which may have exited."""
        try:
            return RunningDaemon(**json.loads(self._state.read_text("utf-8")))
        except (OSError, ValueError, TypeError):
            return None

    def open_socket(self, config: Path) -> socket.socket:
        """Remove any stale socket, start listening, and publish the address for clients."""
        if (earlier := self.running()) is not None and not earlier.is_alive:
            self.remove_socket(Path(earlier.socket))
        address = self.folder / "door"
        if len(os.fsencode(address)) >= _SOCKET_PATH_MAX_BYTES:
            address = Path(tempfile.mkdtemp(prefix=_TEMPORARY)) / "door"
        address.unlink(missing_ok=True)
        listener = socket.socket(socket.AF_UNIX)
        # The directory's owner-only permissions restrict who can connect.
        listener.bind(str(address))
        listener.listen(128)
        listener.setblocking(False)
        self.write_running(RunningDaemon(str(config), os.getpid(), str(address)))
        return listener

    def remove_socket(self, address: Path) -> None:
        """Remove a socket, and its temporary directory if it has one."""
        with suppress(OSError):
            if address.is_socket():
                address.unlink()
            if address.parent.name.startswith(_TEMPORARY):
                address.parent.rmdir()

    def write_running(self, running: RunningDaemon) -> None:
        replace_file(self._state, json.dumps(running._asdict()))

    def daemon_name(self) -> str:
        """Return the daemon's name in the event log, `<hostname>-<random>`, which is stable across restarts."""
        try:
            return self._name.read_text("utf-8")
        except FileNotFoundError:
            name = f"{socket.gethostname()[:40]}-{secrets.token_hex(3)}"
            self._name.write_text(name, "utf-8")
            return name


def place_of(config: Path) -> DaemonFiles:
    """Return the state directory for a config. Different paths to the same file map to the same directory."""
    return DaemonFiles(_root() / hashlib.sha256(os.fsencode(config.resolve())).hexdigest()[:16])


def all_places() -> Iterator[DaemonFiles]:
    """Yield the primary state directory of each config this user has run on this machine."""
    root = _root()
    for folder in sorted(root.iterdir()) if root.is_dir() else []:
        if folder.is_dir() and not folder.suffix:
            yield DaemonFiles(folder)


def logins_folder() -> Path:
    """Return the directory where `epochfence mcp login` stores tokens."""
    return _root().with_name("mcp-logins")


def written_configs_folder() -> Path:
    """Return the directory for configs generated by `epochfence mcp -- COMMAND`."""
    return _root().with_name("mcp-configs")


def _root() -> Path:
    state_home = os.environ.get("XDG_STATE_HOME") or "~/.local/state"
    return at_home(Path(state_home)) / "epochfence" / "mcp"
