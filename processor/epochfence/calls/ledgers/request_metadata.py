"""Build and read the JSON metadata that says where in a chat history a tool call came from.

Each request to run a *fenced* tool (one that this library guards) is logged with this metadata. It is used later to
tell whether the model has seen the result, and which calls to roll back when the user edits a message.

Say the model calls `plan_trip`, whose sub-agent calls `book`, whose own code calls `charge`. All three are fenced, but
only the first two are *model calls*, which a model sent and which appear in a chat history:

    request     path                is_direct   tool_depth
    plan_trip   [plan_trip]         True        0
    book        [plan_trip, book]   True        1
    charge      [plan_trip, book]   False       2

The first row is stored as `{"path": [["1a2b", "call_7", "plan_trip"]], "direct": true, "inside": 0}`. Applications may
supply metadata with any keys of their own, so it stays a mapping, any key may be missing, and each is read on demand.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, Final, Generic, NamedTuple, TypeVar

from epochfence.calls.ledgers.json_mapping import Fields

IS_AWAITED: Final = "is_awaited"
FAILED_SITE_IDS: Final = "failed_site_ids"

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
    """A tool call as the model sent it."""

    site_id: str  # a hash of our own id for the call ("" if unknown), needed because models reuse tool_call_ids
    tool_call_id: str
    name: str


class RequestMetadata:
    __slots__ = ()
    metadata: Fields

    is_direct = MetadataKey[bool]("direct")
    """Whether a model called this tool directly, so that it is the last item of `path`."""
    tool_depth = MetadataKey[int]("inside", 0)
    """The length of `path` at the innermost enclosing fenced tool, or 0 if there is none."""
    step_tool_call = MetadataKey[Sequence[str]]("tool_call", ("", ""))
    """(tool_call_id, tool name). Replaces `path` in a hand-written agent loop, which wraps calls in `fence.step`."""
    step_digest = MetadataKey[str | None]("hook_step", None)
    """For a step that a framework's hook has opened: its name, hashed like a turn's id."""
    run_id = MetadataKey[str | None]("run", None)
    """The agent run that made the request, if only one run at a time may use the conversation."""
    turn_run_id = MetadataKey[str | None]("turn_run", None)
    """Set instead if the run may overlap with those of other turns."""
    failed_site_ids = MetadataKey[Collection[str]](FAILED_SITE_IDS, ())
    """The conversation's model calls whose errors hide their calls. Not stored: `to_request_dict` adds them."""

    # The chat turn: a user message, and all that the agent does to answer it.
    turn_id = MetadataKey[str | None]("turn_id", None)  # stored hashed
    is_turn_declared = MetadataKey[bool]("declared", default=False)
    """Whether the application declared that id. Formats 3 to 9 otherwise stored these digests:"""
    turn_digest = MetadataKey[str | None]("turn", None)  # of the user's messages up to and including this one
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
    """Typed access to a plain dict: either the metadata, or the whole logged request, which has more keys beside it.

    The attributes below need the whole request, such as `{"call": ..., "outer": ..., "step": ..., "path": ...}`.
    """

    metadata: Fields

    call_id = MetadataKey[str]("call")
    parent_id = MetadataKey[str | None]("outer", None)
    step = MetadataKey[str | None]("step", None)  # names the model message or `fence.step` block
    is_awaited = MetadataKey[bool](IS_AWAITED, default=False)
    """Whether the caller was left awaiting the outcome. Not stored: `CallRequested.to_request_dict` adds it."""

    @property
    def is_top_level(self) -> bool:
        """Whether the model or the application made the request itself, and not another tool."""
        return self.parent_id is None and (not self.is_model_call or self.is_direct)


def build_model_call_metadata(path: Sequence[ModelCallRef], tool_depth: int, *, is_direct: bool) -> dict[str, Any]:
    return {"path": [list(model_call) for model_call in path], "direct": is_direct, "inside": tool_depth}


def build_step_metadata(tool_call_id: str, tool: str, step_digest: str | None = None) -> dict[str, Any]:
    metadata = {"tool_call": [tool_call_id, tool]}
    return metadata if step_digest is None else {**metadata, "hook_step": step_digest}


def build_turn_metadata(turn_id: str) -> dict[str, Any]:
    return {"turn_id": turn_id, "declared": True}


def add_run_id(metadata: Fields, run_id: str, *, is_exclusive: bool) -> dict[str, Any]:
    return {**metadata, "run" if is_exclusive else "turn_run": run_id}
