"""The directory of a config's daemon: its files, and its socket while it runs."""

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
"""If the path of the socket would be too long, it gets a temporary directory with this prefix."""


class RunningDaemon(NamedTuple):
    """The content of the file that a daemon writes when it accepts clients."""

    config: str
    pid: int
    socket: str

    @property
    def is_alive(self) -> bool:
        """Whether the daemon accepts clients."""
        with socket.socket(socket.AF_UNIX) as link:
            return link.connect_ex(self.socket) == 0


class DaemonFiles:
    """The directory of one config's daemon: `$XDG_STATE_HOME/epochfence/mcp/<digest of the config's path>`.

    Further daemons of the config, for clients with another context, have a dot and a random part after the digest.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.shared = folder.with_suffix("")
        """The directory of the config's first daemon. It has the files that all of them use."""
        self.start_lock = self.shared / "start.lock"
        """Held by a client that looks for the daemon or starts one, and by a daemon that ends."""
        self.log = folder / "keeper.log"
        self.bodies = folder / "bodies"
        self.servers = folder / "servers"
        self.observed = self.shared / "observed.json"
        self.proven = self.shared / "proven.json"
        self.warned = self.shared / "warned"
        self.other_tools = folder / "other_tools.json"
        """The names of the tools that were finished without a table in the config."""
        self.owed = folder / "owed.json"
        self._state = folder / "keeper.json"
        self._context = folder / "context"
        self._name = folder / "name"

    def make(self) -> "DaemonFiles":
        """Create the directory for its owner only, because it may contain results of tools. Raises UsageError."""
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
        """The directories of all daemons of the config."""
        return [
            DaemonFiles(folder) for folder in [self.shared, *sorted(self.shared.parent.glob(f"{self.shared.name}.*"))]
        ]

    def claim(self, context: list[str]) -> "DaemonFiles":
        """The directory of the daemon for a client with this `client_context.context_of`. Hold the start lock.

        A daemon that has ended may have left open calls, so the next client of the same log takes its directory.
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
        """Whether a daemon runs in this directory."""
        running = self.running()
        return running is not None and running.is_alive

    def running(self) -> RunningDaemon | None:
        """The daemon that was started last. It may be dead."""
        try:
            return RunningDaemon(**json.loads(self._state.read_text("utf-8")))
        except (OSError, ValueError, TypeError):
            return None

    def open_socket(self, config: Path) -> socket.socket:
        """Listen for clients, and store the address for them. This removes the socket of a daemon that was killed."""
        if (earlier := self.running()) is not None and not earlier.is_alive:
            self.remove_socket(Path(earlier.socket))
        address = self.folder / "door"
        if len(os.fsencode(address)) >= _SOCKET_PATH_MAX_BYTES:
            address = Path(tempfile.mkdtemp(prefix=_TEMPORARY)) / "door"
        address.unlink(missing_ok=True)
        listener = socket.socket(socket.AF_UNIX)
        listener.bind(str(address))  # only its owner can open the directory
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
        """Store the data with which clients find this daemon."""
        replace_file(self._state, json.dumps(running._asdict()))

    def daemon_name(self) -> str:
        """The daemon's name in the log: the host name and a random part. It is the same after a restart."""
        try:
            return self._name.read_text("utf-8")
        except FileNotFoundError:
            name = f"{socket.gethostname()[:40]}-{secrets.token_hex(3)}"
            self._name.write_text(name, "utf-8")
            return name


def place_of(config: Path) -> DaemonFiles:
    """The directory of the daemon of a config. Different paths to the same file give the same directory."""
    return DaemonFiles(_root() / hashlib.sha256(os.fsencode(config.resolve())).hexdigest()[:16])


def all_places() -> Iterator[DaemonFiles]:
    """The daemons' directories of all configs that this user has used on this machine."""
    root = _root()
    for folder in sorted(root.iterdir()) if root.is_dir() else []:
        if folder.is_dir() and not folder.suffix:
            yield DaemonFiles(folder)


def logins_folder() -> Path:
    """The directory with the tokens of `epochfence mcp login`."""
    return _root().with_name("mcp-logins")


def written_configs_folder() -> Path:
    """The directory with the configs that `epochfence mcp -- COMMAND` writes for itself."""
    return _root().with_name("mcp-configs")


def _root() -> Path:
    """The directory that holds the directories of all daemons."""
    state_home = os.environ.get("XDG_STATE_HOME") or "~/.local/state"
    return at_home(Path(state_home)) / "epochfence" / "mcp"
