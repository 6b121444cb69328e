"""Keep the undo of a batch from removing a row that its correction has confirmed.

`add_members(["ada", "b ob"])` adds Ada and fails. The model corrects the second name, and is told that Ada is a member.
Then the first call's undo removes her. So a call waits for the undos of its conversation's calls with which it shares
a row. `admission.py` does that, and checks the conversation.
"""

from epochfence.calls.tools import Tool

_Row = tuple[str, str]  # the tool's scope, and the row


class UndoneBatches:
    """Indexes the calls that are being undone by their rows."""

    def __init__(self) -> None:
        self._rows_by_call_id: dict[str, set[_Row]] = {}
        self._call_ids_by_row: dict[_Row, set[str]] = {}

    def add(self, call_id: str, tool: Tool, arguments: bytes | None) -> None:
        if call_id in self._rows_by_call_id or not (rows := _list_rows(tool, arguments)):
            return
        self._rows_by_call_id[call_id] = rows
        for row in rows:
            self._call_ids_by_row.setdefault(row, set()).add(call_id)

    def discard(self, call_id: str) -> None:
        for row in self._rows_by_call_id.pop(call_id, ()):
            self._call_ids_by_row[row].discard(call_id)
            if not self._call_ids_by_row[row]:
                del self._call_ids_by_row[row]

    def find_overlapping(self, tool: Tool, arguments: bytes) -> list[str]:
        if not self._rows_by_call_id:
            return []
        return sorted(
            {call_id for row in _list_rows(tool, arguments) for call_id in self._call_ids_by_row.get(row, ())}
        )


def _list_rows(tool: Tool, arguments: bytes | None) -> set[_Row]:
    if tool.undo is None or tool.list_rows is None:
        return set()
    return {(tool.target_scope or tool.name, row) for row in tool.list_rows(arguments or b"")}
