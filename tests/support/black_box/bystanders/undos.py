"""The undos, and the clients through which they reach the store. The taught ones are the manual's own code."""

import ast
import json
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import httpx

from tests.support.markdown import blocks

_GUIDES = Path(__file__).parents[4] / "docs/guides"
_PAGES = ("fence-your-tools.md", "writing-an-undo.md")
_UNTAUGHT = """
def delete_by_id(undo):
    for note_id in {undo.result, *notes.search(undo.uuid)} - {None}:
        notes.delete(note_id, missing_ok=True)

def delete_by_name(undo):
    files.delete(undo.args["path"], missing_ok=True)
"""
"""What the manual taught up to 0.8.0, and programs still have."""


@cache
def _list_functions():
    sources = [_UNTAUGHT, *(code for page in _PAGES for code in blocks((_GUIDES / page).read_text(), "python"))]
    statements = [statement for source in sources for statement in ast.parse(source).body]
    return [one for one in statements if isinstance(one, ast.FunctionDef) and not one.decorator_list]


def list_undo_names():
    return [one.name for one in _list_functions() if [argument.arg for argument in one.args.args] == ["undo"]]


@cache
def _compile_functions():
    return compile(ast.Module(_list_functions(), []), "the manual", "exec")


def run_undo(name, undo, store, send):
    """Reads are answered at once, and each write goes to `send(cell, value)`.

    A ticket is a note and a page is a file. A note is also a file whose path is its id, so `restore_file` serves both.
    """
    records = _Records(store, send)
    args = undo.args | {"name": undo.args["path"]}
    transport = httpx.MockTransport(records.answer)
    with httpx.Client(base_url="http://127.0.0.1", transport=transport, trust_env=False) as api:
        namespace = {"notes": records, "files": records, "teams": _Teams(send), "api": api}
        exec(_compile_functions(), namespace)
        namespace[name](SimpleNamespace(args=args, uuid=undo.uuid, result=undo.result, before=undo.before))


class _Records:
    def __init__(self, store, send):
        self._store = store
        self._send = send

    def search(self, uuid):
        return [note_id for note_id, note in self._store.list_table("notes").items() if note["call"] == uuid]

    def get(self, path):
        return self._store.cells.get(_to_cell(path))

    def write(self, path, value):
        self._send(_to_cell(path), value)

    def delete(self, path, *, missing_ok):
        assert missing_ok
        self._send(_to_cell(path), None)

    def answer(self, request):
        """The same over HTTP. The search returns every ticket, as a backend does that ignores the filter."""
        match request.method, *request.url.path.split("/")[1:]:
            case "GET", "tickets":
                notes = self._store.list_table("notes")
                return httpx.Response(200, json=[note | {"id": note_id} for note_id, note in notes.items()])
            case "PUT", "pages", name:
                self.write(name, json.loads(request.content))
                return httpx.Response(204)
            case "DELETE", "tickets" | "pages" as table, name:
                path = int(name) if table == "tickets" else name
                status = 404 if self.get(path) is None else 204
                self.delete(path, missing_ok=True)
                return httpx.Response(status)
        return httpx.Response(405)


class _Teams:
    def __init__(self, send):
        self._send = send

    def discard(self, team, name):
        self._send(("teams", (team, name)), None)


def _to_cell(path):
    return ("notes" if isinstance(path, int) else "files", path)
