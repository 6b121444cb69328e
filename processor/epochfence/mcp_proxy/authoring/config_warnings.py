"""Reports config mistakes during `mcp serve`, on the client's stderr and in the daemon's log."""

import hashlib
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from epochfence.compat.mcp_proxy.guessed_undos import may_be_legacy_guess
from epochfence.logger import Log
from epochfence.mcp_proxy.authoring import config_mistakes, proofs
from epochfence.mcp_proxy.config import Config, ToolConfig
from epochfence.mcp_proxy.state_directory import DaemonFiles
from epochfence.mcp_proxy.transport.tool_hints import ListedTool
from epochfence.text.printable import printable

log = Log()


class ConfigWarnings:
    """Reports each config mistake once to one client."""

    def __init__(self, path: Path, config: Config, files: DaemonFiles, say: Callable[[str], None]) -> None:
        self._path = path
        self._config = config
        self._files = files
        self._say = say
        self._told: set[str] = set()

    def at_the_start(self) -> None:
        for name, table in self._config.tools.items():
            self._tell(name, config_mistakes.in_itself(table))
            if may_be_legacy_guess(table) and not proofs.is_proven(self._path, self._config.server, name, table):
                self._tell_once_of_a_guess(name, table)

    def compare_with(self, tools: Mapping[str, ListedTool]) -> None:
        for name, table in self._config.tools.items():
            self._tell(name, config_mistakes.with_the_server(name, table, tools))

    def of_a_call(self, warning: str) -> None:
        log.warning("a call may take effect twice", doubt=printable(warning))
        self._say(f"epochfence: {printable(warning)}\n")

    def forget_client(self) -> None:
        """Stop writing to the client's stderr, which is about to be closed."""
        self._say = lambda _: None

    def _tell_once_of_a_guess(self, name: str, table: ToolConfig) -> None:
        """Warn that an older release may have guessed this undo. A marker file limits this to the first client."""
        mark = self._files.warned / hashlib.sha256(repr((name, table.calls)).encode()).hexdigest()[:16]
        if mark.exists():
            return
        with suppress(OSError):
            mark.parent.mkdir(exist_ok=True)
            mark.touch()
        guess = f"{table.undo} is called with arguments that may be a guess of an older `check`"
        self._tell(name, [f"{guess}. An unproven undo can destroy data. Try it with `epochfence mcp probe`"])

    def _tell(self, name: str, warnings: Iterable[str]) -> None:
        for line in (printable(f"[tools.{name}]: {warning}") for warning in warnings):
            if line not in self._told:
                self._told.add(line)
                log.warning("the config may have a mistake", mistake=line)
                self._say(f"epochfence: {self._path} {line}\n")
