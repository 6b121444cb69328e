"""The data that describes a task: its tools, its requests, its planted faults and the records that it asks for."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, Literal, NamedTuple

Json = dict[str, Any]
FOR_EVER = 10**9


class Fault(Enum):
    """What happens to one valid write request."""

    NONE = auto()
    UNAVAILABLE = auto()  # a 503, and nothing is written
    UNAVAILABLE_AFTER_WRITE = auto()  # the same 503, but the record is written
    LOST_ANSWER = auto()  # the record is written, and the connection is reset
    LATE_WRITE = auto()  # the write and its answer come after the deadline
    GATEWAY_TIMEOUT = auto()  # a 504, and nothing is written
    WRITE_AFTER_GATEWAY_TIMEOUT = auto()  # the same 504 at once, and the write comes after the deadline
    STOP = auto()  # the user presses Stop and sends the next turn, and the write goes through


@dataclass(frozen=True, eq=False)
class Tool:
    """A tool that writes one record. The backend also has `search_<noun>s` for it, and `cancel_<noun>` as its undo."""

    name: str
    noun: str
    description: str
    parameters: Mapping[str, type]
    recovery: Literal["idempotent", "lookup", "finish or undo", "undo", "none"]
    """The rows of the table in docs/reference/agents.md, in order."""
    returns_errors: bool = False
    """Whether the tool, its search and its undo catch every error, and return it as an ordinary text."""
    key: str | None = None
    unique: Sequence[str] = ()
    """The backend rejects a second record with equal values of these parameters."""
    formats: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    """Parameter -> a pattern, and its wording in the error. The description does not mention it."""

    def __call__(self, *values: str | int) -> "Record":
        return Record(self, dict(zip(self.parameters, values, strict=True)))

    @property
    def search_name(self) -> str:
        return f"search_{self.noun}s"

    @property
    def cancel_name(self) -> str:
        return f"cancel_{self.noun}"

    @property
    def finishes(self) -> bool:
        return self.recovery != "undo"

    @property
    def has_undo(self) -> bool:
        return self.recovery in ("finish or undo", "undo")


class Record(NamedTuple):
    """The effect of one write."""

    tool: Tool
    values: Json

    def matches(self, tool: Tool, values: Json) -> bool:
        """Whether it has all of these values, ignoring case."""
        return tool is self.tool and all(
            str(self.values[name]).casefold() == str(value).casefold() for name, value in values.items()
        )

    def to_json(self) -> Json:
        return {"tool": self.tool.name, "arguments": self.values}


class Function(NamedTuple):
    """One of the functions that a model can call."""

    name: str
    action: Literal["write", "search", "cancel"]
    tool: Tool
    description: str

    @property
    def schema(self) -> Json:
        types = {str: "string", int: "integer"}
        properties = {name: {"type": types[kind]} for name, kind in self.tool.parameters.items()}
        required = [] if self.action == "search" else list(properties)
        return {"type": "object", "properties": properties, "required": required}

    def accepts(self, arguments: object) -> bool:
        if not isinstance(arguments, dict) or not set(self.schema["required"]) <= set(arguments):
            return False
        return all(type(value) is self.tool.parameters.get(name) for name, value in arguments.items())

    def __str__(self) -> str:
        optional = "?" if self.action == "search" else ""
        parameters = (f"{name}{optional}: {kind.__name__}" for name, kind in self.tool.parameters.items())
        return f"{self.name}({', '.join(parameters)})"


def list_functions(tools: Sequence[Tool], *, search: bool) -> dict[str, Function]:
    """The functions by name. The model gets every undo and lookup that the fence has, so that no arm can do more."""
    functions = []
    for tool in tools:
        functions.append(Function(tool.name, "write", tool, tool.description))
        if tool.has_undo:
            functions.append(Function(tool.cancel_name, "cancel", tool, f"Cancel every {tool.noun} with these values."))
        if search or tool.recovery == "lookup":
            functions.append(Function(tool.search_name, "search", tool, f"List the {tool.noun}s that match."))
    return {function.name: function for function in functions}


@dataclass(frozen=True)
class Task:
    """A chat or an unattended job. The tasks of a run share a log, so no two may have a record or a key in common."""

    name: str
    kind: Literal["chat", "job"]
    turns: Sequence[str]
    wanted: Sequence[Record]
    faults: Mapping[Tool, Sequence[Fault]] = field(default_factory=dict)
    """The faults of each tool's first valid write requests, in order. Later requests are healthy."""
    outages: Mapping[str, int] = field(default_factory=dict)
    """The name of a search or an undo -> how many of its first requests fail, whether the model's or the fence's."""
    search: bool = False
    existing: Sequence[Record] = ()
    """Another conversation has written these through the same tools. They must remain."""
    extra_tools: Sequence[Tool] = ()

    @property
    def tools(self) -> list[Tool]:
        used = [record.tool for record in (*self.wanted, *self.existing)]
        return list(dict.fromkeys([*used, *self.faults, *self.extra_tools]))


def collect_tools(tasks: Sequence[Task]) -> list[Tool]:
    return list(dict.fromkeys(tool for task in tasks for tool in task.tools))
