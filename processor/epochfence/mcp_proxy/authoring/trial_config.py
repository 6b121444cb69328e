"""The undo config that `mcp probe` tests on a real MCP server, and how a guessed one is refined during that trial.

If the user configured no undo, `learned_keys` starts as a `guess`, such as `undo_new = "delete_file"` for `write_file`.
The trial reports what it observes to the methods below, which add, correct or drop learned keys. Without a guess,
`learned_keys` stays empty. A *write-back* is an undo that calls the same tool again with the old value.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Any

from epochfence.errors import UsageError
from epochfence.mcp_proxy.authoring import server_state
from epochfence.mcp_proxy.authoring.config_mistakes import find_unrestored_option, is_write_back
from epochfence.mcp_proxy.authoring.drafts import ToolTable
from epochfence.mcp_proxy.authoring.not_found_detection import NotFoundFormat
from epochfence.mcp_proxy.authoring.trial_arguments import build_undo_only_if
from epochfence.mcp_proxy.authoring.undo_guessing import UndoGuess
from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.fence.not_found_patterns import build_message_pattern, looks_like_not_found
from epochfence.mcp_proxy.fence.undo_plan import ToolRequest
from epochfence.mcp_proxy.json_paths import MISSING, fill_template, iter_paths, parse_path, uses_root
from epochfence.mcp_proxy.transport.messages import ServerResponse
from epochfence.mcp_proxy.transport.tool_hints import ListedTool

WRITE_BACK_KEYS = ("undo", "undo_arguments")
UNDO_NEW_KEYS = ("undo_new", "undo_new_arguments")


class TrialConfig:
    def __init__(
        self, tool_name: str, tools: Mapping[str, ListedTool], configured: ToolConfig, guess: UndoGuess | None
    ) -> None:
        self._tool_name = tool_name
        self._tools = tools
        self._configured = configured
        self._configured_keys: ToolTable = configured.model_dump(exclude_unset=True)
        self.guess = guess
        self.learned_keys: ToolTable = {} if guess is None else guess.as_table()

    @property
    def config(self) -> ToolConfig:
        """The config under test. The user's keys override learned ones."""
        config = ToolConfig(**(self.learned_keys | self._configured_keys))
        tables = {name: self._configured.get_helper_table(name) for name, _ in config.helper_calls.values()}
        return config.with_helper_tables(tables, default=ToolConfig())

    def build_before_request(self, arguments: dict[str, Any]) -> ToolRequest | None:
        table = self.learned_keys | self._configured_keys
        before_arguments = fill_template(table.get("before_arguments", {}), {"arguments": arguments})
        if "before" not in table or before_arguments is MISSING:
            return None
        return ToolRequest(table["before"], before_arguments)

    def find_undo_paths(self, root: str) -> list[str]:
        return [path for path in iter_paths(self.config.undo_arguments) if uses_root(path, root)]

    def learn_before_absent(self, guess: UndoGuess, not_found: NotFoundFormat | None) -> None:
        """Store how the server says "not found". If that is unknown, new and existing objects look alike."""
        if not_found is not None:
            self.learned_keys["before_absent"] = not_found.pattern
        elif uses_root(guess.arguments, "before"):  # a write-back, which still works for existing objects
            self.drop_learned_keys(UNDO_NEW_KEYS)
        elif guess.tool == self._tool_name:  # the tool is its own undo, but without the old value
            raise UsageError(f"no tool shows whether {guess.tool} overwrites something, so the probe proves nothing")
        else:  # a pair like create and delete: skip the read, and undo only after a successful result
            self.learned_keys = guess._replace(before=None).as_table()

    def drop_lossy_write_back(self, guess: UndoGuess, report_step: Callable[[str], None]) -> None:
        """Writing an old value back may lose its expiry, say. Drop such an undo. Raises UsageError if none is left."""
        if not is_write_back(self._tool_name, guess.tool, guess.arguments):
            return
        lost_option = find_unrestored_option(self._tools[self._tool_name], guess.arguments or {}, self._tools)
        if lost_option is None:
            return
        reason = f"a write-back would lose what {lost_option!r} has set for the old value"
        if "undo_new" not in self.learned_keys:
            raise UsageError(f"{reason}, so it cannot undo {self._tool_name}. The probe changed nothing")
        report_step(f"{reason}, so only the undo of a new thing is tried")
        self.drop_learned_keys(WRITE_BACK_KEYS)

    def learn_success_pattern(self, arguments: dict[str, Any], response: ServerResponse) -> None:
        """Learn `needs_answer`, the regex for a successful response, if the guessed undo may run only after one."""
        if "needs_answer" in self.learned_keys:
            text = server_state.get_response_text(response)
            self.learned_keys["needs_answer"] = server_state.build_success_pattern(text, arguments)

    def learn_already_deleted_error(self, error: str | None, undo_arguments: dict[str, Any]) -> None:
        """Learn `absent`, the regex for the harmless error of an undo whose object is gone already."""
        if error and looks_like_not_found(error):
            self.learned_keys["absent"] = build_message_pattern(error, undo_arguments)

    def correct_undo_arguments(self, undo_arguments: dict[str, Any]) -> None:
        """This also corrects the user's own keys, in memory, so that the trial's cleanup restores the right value."""
        keys = self._configured_keys if self.guess is None else self.learned_keys
        keys["undo_arguments"] = undo_arguments

    def restrict_to_tested_cases(self, guess: UndoGuess, arguments: dict[str, Any], *, was_written_back: bool) -> None:
        """Narrow a guessed undo to what the trial has shown. Other calls will go to an operator instead."""
        if uses_root(guess.arguments, "before") and not was_written_back:
            self.drop_learned_keys(WRITE_BACK_KEYS)
        if "undo" in self.learned_keys:
            self._learn_undo_covers(arguments)
        if conditions := build_undo_only_if(self._tools[self._tool_name], arguments, self.config):
            self.learned_keys["undo_only_if"] = conditions

    def _learn_undo_covers(self, arguments: dict[str, Any]) -> None:
        """Restrict the undo to calls whose arguments were all tested or are forwarded to it."""
        covered = {name for name, value in arguments.items() if value is not None and value is not False}
        covered |= {parse_path(path)[1] for path in self.find_undo_paths("arguments")}
        parameters = self._tools[self._tool_name].parameters
        if not covered.issuperset(parameters):
            self.learned_keys["undo_covers"] = [name for name in parameters if name in covered]

    def drop_learned_keys(self, keys: Collection[str]) -> None:
        self.learned_keys = {key: value for key, value in self.learned_keys.items() if key not in keys}
