"""The backend's data, with a journal of who wrote what. It has no faults and no time of its own.

A *cell* is the unit of data, such as `("notes", 4)`, `("files", "plan.md")` or `("teams", ("red", "ada"))`.
"""

from typing import Any, NamedTuple

OUTSIDER = "the outsider"
"""The author of the records that exist before the run, too."""
OLD_NOTE_IDS = (1, 2, 3)


class BackendError(Exception):
    def __init__(self, status_code, reason):
        super().__init__(f"{status_code} {'Server' if status_code >= 500 else 'Client'} Error: {reason}")
        self.status_code = status_code


class Write(NamedTuple):
    """A value of None is an absent record."""

    at_s: float
    author: str
    is_undo: bool
    cell: tuple
    old: Any
    new: Any


class Request(NamedTuple):
    """`text` names the step that asks. `path` is a file's name or a note's id."""

    action: str
    text: str
    path: str | int | None = None
    team: str | None = None
    names: tuple = ()

    @property
    def cells(self):
        """The cells that it may write, as far as they are known beforehand."""
        if self.team is not None:
            return [("teams", (self.team, name)) for name in self.names]
        if self.path is None:
            return []
        return [("notes" if isinstance(self.path, int) else "files", self.path)]

    @property
    def resource(self):
        return self.team or (self.path and f"record/{self.path}")


class Store:
    def __init__(self, plan, clock=lambda: 0, trace=lambda line: None):
        self.cells = {}
        self.journal = []
        self._plan = plan
        self._clock = clock
        self._trace = trace
        self._used_keys = set()
        for note_id in OLD_NOTE_IDS:
            self.apply(Request("create_note", f"old {note_id}"), OUTSIDER)
        self.write(("files", "old.md"), {"text": "old", "status": 503 if plan.has_error_as_data else 200}, OUTSIDER)
        self.apply(Request("add_members", "old", team="red", names=("ada",)), OUTSIDER)

    def write(self, cell, value, author, *, is_undo=False):
        self.journal.append(Write(self._clock(), author, is_undo, cell, self.cells.get(cell), value))
        self._trace(f"{'the undo of ' * is_undo}{author} writes {cell}: {value}")
        self.cells[cell] = value
        if value is None:
            del self.cells[cell]

    def list_table(self, table):
        return {name: value for (one, name), value in self.cells.items() if one == table}

    def find_note(self, origin):
        """The id of the note that was created with this text, or None."""
        return next((key for key, note in self.list_table("notes").items() if note["origin"] == origin), None)

    def read(self, request):
        """The state that the request overwrites."""
        if request.team is not None:
            return sorted(name for name in request.names if ("teams", (request.team, name)) in self.cells)
        return self.cells.get(request.cells[0])

    def apply(self, request, author, uuid=None):
        """Returns the backend's answer. Raises BackendError."""
        if request.action == "create_note":
            note_id = max(self.list_table("notes"), default=0) + 1  # as SQLite does
            self.write(("notes", note_id), {"text": request.text, "origin": request.text, "call": uuid}, author)
            return note_id
        if request.action in ("pay", "mail"):
            self._count(request, author, uuid)
        for cell in request.cells:
            self.write(cell, self._choose_value(request, self.cells.get(cell)), author)
        return "done"

    def _count(self, request, author, uuid):
        if request.action == "pay" and uuid in self._used_keys:
            return
        self._used_keys.add(uuid)
        cell = ("counts", request.text)
        self.write(cell, self.cells.get(cell, 0) + 1, author)

    def predict_value(self, request, cell):
        """What the cell would hold after the request."""
        try:
            return self._choose_value(request, self.cells.get(cell))
        except BackendError:
            return self.cells.get(cell)

    def _choose_value(self, request, old):
        match request.action:
            case "add_members":
                return True
            case "delete_note" | "delete_file" | "remove_members":
                return None
            case "edit_note" if old is None:
                raise BackendError(404, "Not Found")
            case "edit_note":
                return old | {"text": request.text}
            case "create_file" if old is not None:
                raise BackendError(*self._plan.name_conflict(request))
        return {"text": request.text, "status": 200}
