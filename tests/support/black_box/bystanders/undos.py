"""The undos, and the clients through which they reach the store. The taught ones are the manual's own code."""

import ast
from functools import cache
from pathlib import Path

from tests.support.markdown import blocks, section

_PAGE = Path(__file__).parents[4] / "docs/guides/writing-an-undo.md"
_HEADINGS = {
    "delete_note": "A created record",
    "restore_file": "An overwritten value",
    "remove_added": "Members of a set",
}
_UNTAUGHT = """
def delete_by_id(undo):
    for note_id in {undo.result, *notes.search(undo.uuid)} - {None}:
        notes.delete(note_id, missing_ok=True)

def delete_by_name(undo):
    files.delete(undo.args["path"], missing_ok=True)

def delete_note(undo):
    for note_id in {undo.result, *notes.search(undo.uuid)} - {None}:
        note = notes.get(note_id)  # None if there is none
        if note is not None and note["call"] == undo.uuid:
            notes.delete(note_id, missing_ok=True)

def restore_file(undo):
    if undo.before is None:
        files.delete(undo.args["path"], missing_ok=True)
    else:
        files.write(undo.args["path"], undo.before)
"""


@cache
def _compile_undo(name):
    sources = (
        [_UNTAUGHT] if f"def {name}(" in _UNTAUGHT else blocks(section(_PAGE.read_text(), _HEADINGS[name]), "python")
    )
    statements = [statement for source in sources for statement in ast.parse(source).body]
    [function] = [one for one in statements if isinstance(one, ast.FunctionDef) and one.name == name]
    return compile(ast.Module([function], []), name, "exec")


def run_undo(name, undo, store, send):
    """Reads are answered at once, and each write goes to `send(cell, value)`.

    A note is a file whose path is its id, so `restore_file` serves both.
    """
    records = _Records(store, send)
    namespace = {"notes": records, "files": records, "teams": _Teams(send)}
    exec(_compile_undo(name), namespace)
    namespace[name](undo)


class _Records:
    def __init__(self, store, send):
        self._store = store
        self._send = send

    def search(self, uuid):
        return [note_id for note_id, note in self._store.list_table("notes").items() if note["call"] == uuid]

    def get(self, path):
        return self._store.cells.get(_to_cell(path))

    read = get

    def write(self, path, value):
        self._send(_to_cell(path), value)

    def delete(self, path, *, missing_ok):
        assert missing_ok
        self._send(_to_cell(path), None)


class _Teams:
    def __init__(self, send):
        self._send = send

    def discard(self, team, name):
        self._send(("teams", (team, name)), None)


def _to_cell(path):
    return ("notes" if isinstance(path, int) else "files", path)
