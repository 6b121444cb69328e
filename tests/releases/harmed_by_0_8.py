"""A program that release 0.8.0 harms in three ways, without an alert. It prints what its backend has at the end.

python harmed_by_0_8.py file:PATH
"""

import json
import sys
from contextlib import suppress

from epochfence.agents import Fence, NotDone, fenced, is_error_result

notes: dict[int, str] = {}
files = {"plan.md": "a year of work"}
machines: set[str] = set()


@fenced(undo=lambda undo: notes.pop(undo.result, None), settle=10)
def create_note(text: str) -> int:
    note_id = max(notes, default=0) + 1  # as in SQLite, a deleted row's id is used again
    notes[note_id] = text
    return note_id


@fenced(undo=lambda undo: files.pop(undo.args["path"], None), failed=is_error_result, timeout=3)
def create_file(path: str) -> str:
    if path in files:
        return "Error: UNIQUE constraint failed: files.path"
    files[path] = "new"
    return "created"


@fenced(undo=lambda undo: "Error: 409 Client Error: Conflict", failed=is_error_result)
def create_machine(name: str) -> str:
    machines.add(name)
    return "created"


def main(log: str) -> None:
    alerts: list[object] = []
    with Fence.start([create_note, create_file, create_machine], connection=log, on_attention=alerts.append) as fence:
        with fence.step("rolled back", step=1, tool_call_id="a"):
            create_machine("web")
            create_note("draft")
        fence.rollback_blocking("rolled back")
        with fence.step("kept", step=1, tool_call_id="a"):
            create_note("keep this")
            create_file("new.md")
            with suppress(NotDone):
                create_file("plan.md")
    print(json.dumps({"notes": notes, "files": files, "machines": sorted(machines), "alerts": len(alerts)}))


if __name__ == "__main__":
    main(sys.argv[1])
