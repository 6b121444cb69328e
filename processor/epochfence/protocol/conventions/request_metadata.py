"""Build and read the metadata that links a request in a conversation's ledger to the chat history.

For example, a model's call of `book` has `{"path": [["1a2b", "call_7", "book"]], "direct": true, "inside": 0}`.
Applications can store any keys of their own (`Request.note`), so the metadata stays a mapping, and each key is read
only when it is needed.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, Generic, NamedTuple, TypeVar

from epochfence.protocol.conventions.json_mapping import Fields

IS_AWAITED: Final = "is_awaited"
"""The key of `RequestView.is_awaited`. It is never stored."""

_Value = TypeVar("_Value")
_REQUIRED: Final[Any] = object()


class MetadataKey(Generic[_Value]):
    """An attribute that reads `self.metadata[key]`. A missing key raises KeyError unless there is a default."""

    def __init__(self, key: str, default: _Value = _REQUIRED) -> None:
        self._key = key
        self._default = default

    def __get__(self, instance: Any, owner: type) -> _Value:
        if instance is None:
            raise AttributeError(self._key)
        value: _Value = instance.metadata.get(self._key, self._default)
        if value is _REQUIRED:
            raise KeyError(self._key)
        return value


class ModelCallRef(NamedTuple):
    """A tool call as the model sent it. `site_id` is a short hash of its identity."""

    site_id: str
    tool_call_id: str
    name: str


class RequestMetadata:
    __slots__ = ()
    metadata: Fields

    is_direct = MetadataKey[bool]("direct")
    """Whether the fenced call is itself the last call in `path`, rather than made by its code."""
    tool_depth = MetadataKey[int]("inside", 0)
    """The length of `path` at the innermost enclosing fenced tool, or 0 if there is none."""
    step_tool_call = MetadataKey[Sequence[str]]("tool_call", ("", ""))
    """The tool_call_id and tool name of a request made in `fence.step`."""
    run_id = MetadataKey[str | None]("run", None)
    """The id of the exclusive run that made the request."""
    turn_id = MetadataKey[str | None]("turn_id", None)
    """The digest of the chat turn's id, as in `TurnMark.turn`."""
    is_turn_declared = MetadataKey[bool]("declared", default=False)
    """Whether the application supplied that id. If not, the digests below identify the turn (see `TurnFingerprint`)."""
    turn_digest = MetadataKey[str | None]("turn", None)
    message_digest = MetadataKey[str | None]("message", None)
    attachments_digest = MetadataKey[str]("attachments", "")

    @property
    def path(self) -> list[ModelCallRef]:
        """The model calls that enclose the request, outermost first. Each sub-agent adds one."""
        try:
            return [ModelCallRef(*model_call) for model_call in self.metadata.get("path", ())]
        except TypeError:  # the application uses this key for something else
            return []

    @property
    def is_model_call(self) -> bool:
        return "path" in self.metadata

    @property
    def is_step_call(self) -> bool:
        return "tool_call" in self.metadata

    @property
    def has_tool_depth(self) -> bool:
        return "inside" in self.metadata


@dataclass(frozen=True)
class RequestView(RequestMetadata):
    """Typed access to a dict of the public API: a request's metadata, or its whole ledger entry.

    Only a whole entry has the attributes declared here.
    """

    metadata: Fields

    call_id = MetadataKey[str]("call")
    parent_id = MetadataKey[str | None]("outer", None)
    step = MetadataKey[str | None]("step", None)
    is_awaited = MetadataKey[bool](IS_AWAITED, default=False)
    """Whether the caller got no final outcome, so that a later turn will report it anyway."""


def build_model_call_metadata(path: Sequence[ModelCallRef], tool_depth: int, *, is_direct: bool) -> dict[str, Any]:
    return {"path": [list(model_call) for model_call in path], "direct": is_direct, "inside": tool_depth}


def build_step_metadata(tool_call_id: str, tool: str) -> dict[str, Any]:
    return {"tool_call": [tool_call_id, tool]}


def build_turn_metadata(turn_id: str | None, *, is_declared: bool) -> dict[str, Any]:
    return _drop_empty(turn_id=turn_id, declared=is_declared)


def build_digest_metadata(turn: str, message: str, attachments: str) -> dict[str, str]:
    return _drop_empty(turn=turn, message=message, attachments=attachments)


def add_run_id(metadata: Fields, run_id: str) -> dict[str, Any]:
    return {**metadata, "run": run_id}


def _drop_empty(**fields: Any) -> dict[str, Any]:
    return {key: value for key, value in fields.items() if value}
