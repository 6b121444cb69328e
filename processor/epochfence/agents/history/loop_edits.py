"""Detect `messages = messages + [reply]`, after which a `ToolLoop` restores into a list that no model reads."""

from epochfence.clients.misuse import warn_of_argument


class EditWatcher:
    """`is_required` says whether the application must add at least the final reply to `messages`."""

    def __init__(self, messages: list[object], *, is_required: bool) -> None:
        self._messages = messages
        self._awaits_edit = is_required
        self._has_called_tools = False
        self._restored: list[object] | None = None

    def remember(self) -> None:
        """Call after the loop's own edits."""
        self._restored = list(self._messages) if self._awaits_edit else None

    def check(self, *, has_called_tools: bool = False) -> None:
        """Call before the loop's own edits."""
        self._has_called_tools |= has_called_tools
        if self._restored is not None and list(map(id, self._restored)) != list(map(id, self._messages)):
            self._awaits_edit = False

    def warn_if_abandoned(self) -> None:
        self.check()
        if self._awaits_edit and self._has_called_tools:
            warn_of_argument(
                "the turn ended, but no reply was added to the list that ToolLoop got. If the model reads a copy, it "
                "misses what restore adds. Write messages.append(reply), not messages = messages + [reply]"
            )
