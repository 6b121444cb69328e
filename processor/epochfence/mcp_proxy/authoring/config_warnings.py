"""Reports config mistakes during `mcp serve`, on the client's stderr and in the daemon's log."""

import hashlib
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from epochfence.logger import Logger
from epochfence.mcp_proxy.authoring import config_mistakes, proofs, suspect_values
from epochfence.mcp_proxy.authoring.stored_drafts import may_be_legacy_guess
from epochfence.mcp_proxy.config import Config, ToolConfig
from epochfence.mcp_proxy.state_directory import DaemonFiles
from epochfence.mcp_proxy.transport.tool_hints import ListedTool
from epochfence.text.printable import printable

log = Logger()


class ConfigWarnings:
    """Reports each config mistake once to one client."""

    def __init__(self, path: Path, config: Config, files: DaemonFiles, write_stderr: Callable[[str], None]) -> None:
        self._path = path
        self._config = config
        self._files = files
        self._write_stderr = write_stderr
        self._reported: set[str] = set()

    def report_static_mistakes(self) -> None:
        self._report_lines(suspect_values.find_suspect_values(self._config, self._path.parent))
        for name, table in self._config.tools.items():
            self._report(name, config_mistakes.find_static_mistakes(table))
            if may_be_legacy_guess(table) and not proofs.is_proven(self._path, self._config.server, name, table):
                self._report_legacy_guess_once(name, table)

    def report_server_mismatches(self, tools: Mapping[str, ListedTool]) -> None:
        for tool_name, tool_config in self._config.tools.items():
            try:
                self._report(tool_name, config_mistakes.find_server_mismatches(tool_name, tool_config, tools))
            except Exception as error:  # noqa: BLE001 - an odd schema must not end the session for a warning's sake
                self._report(tool_name, [f"it cannot be checked against the server's schema ({type(error).__name__})"])

    def report_possible_duplicate(self, warning: str) -> None:
        log.warning("a call may take effect twice", doubt=printable(warning))
        self._write_stderr(f"epochfence: {printable(warning)}\n")

    def report_undeclared_error(self, warning: str) -> None:
        self._report_lines([f"may need `failed`: {warning}"])

    def detach_client(self) -> None:
        """Stop writing to the client's stderr, which is about to be closed."""
        self._write_stderr = lambda _: None

    def _report_legacy_guess_once(self, tool_name: str, tool_config: ToolConfig) -> None:
        """Warn the first client only. A user may have written the same table, so do not call it a guess."""
        digest = hashlib.sha256(repr((tool_name, tool_config.helper_calls)).encode()).hexdigest()
        marker_file = self._files.warning_markers / digest[:16]
        if marker_file.exists():
            return
        with suppress(OSError):
            marker_file.parent.mkdir(exist_ok=True)
            marker_file.touch()
        message = f"no probe on this machine has tried the undo by {tool_config.undo}"
        self._report(tool_name, [f"{message}. An unproven undo can destroy data. Try it with `epochfence mcp probe`"])

    def _report(self, tool_name: str, warnings: Iterable[str]) -> None:
        self._report_lines(f"[tools.{tool_name}]: {warning}" for warning in warnings)

    def _report_lines(self, lines: Iterable[str]) -> None:
        for line in map(printable, lines):
            if line not in self._reported:
                self._reported.add(line)
                log.warning("the config may have a mistake", mistake=line)
                self._write_stderr(f"epochfence: {self._path} {line}\n")
