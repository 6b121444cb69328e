"""A tool as its server lists it: its parameters, and whether it only reads or has an effect."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, Final, NamedTuple

from epochfence.text.names import words_as_written
from epochfence.text.names import words_of as words_of

Schema = Mapping[str, Any]

MAX_TOOL_PAGES: Final = 100
"""The proxy reads at most this many pages of `tools/list` for itself, because a server's cursors may never end."""
_READING = (
    "check count describe diff download echo explain export fetch find get grep help inspect list lookup open "
    "ping preview print query read resolve search select show status tail tree validate view whoami"
)
_READS: Final = frozenset(_READING.split())
_ONLY_READS: Final = frozenset(["describe", "find", "get", "list", "read", "search", "show", "view"])
"""Unlike `open` or `resolve`, these verbs have no second meaning."""
_MAY_DO_MORE: Final = frozenset(["and", "mark", "or"])
"""With these words, a name such as `get_and_lock` or `mark_read` only looks like a reading."""
_WRITING = (
    "add append clear create del delete edit insert move pop push put remove rename replace send set update write"
)
_WRITES: Final = frozenset(_WRITING.split())
BODIES: Final = frozenset(["body", "content", "contents", "data", "text", "value"])
NAMES: Final = ("path", "key", "name", "filename", "id")
"""Parameters that name one thing."""
_MAKES: Final = frozenset(["add", "append", "book", "create", "insert", "post", "reserve", "upload"])
"""Verbs of tools that create objects. The object may have existed before the call, so an undo by arguments could remove
too much."""


class ObservedCalls(NamedTuple):
    """The observations of one tool. `answers`: paths of the values in its answers."""

    calls: int = 0
    slowest_s: float = 0.0
    answers: tuple[str, ...] = ()


NOTHING_SEEN = ObservedCalls()


@dataclass(frozen=True)
class ListedTool:
    """A tool from the server's list.

    `takes` and `gives` are the schemas of its arguments and its answer. `is_read_only` is its `readOnlyHint`, or None
    without one. `seen`: observations of its calls.
    """

    name: str
    takes: Schema = field(default_factory=dict)
    gives: Schema | None = None
    is_read_only: bool | None = None
    seen: ObservedCalls = NOTHING_SEEN
    is_idempotent: bool = False
    """Whether the server says that a second, equal call has no further effect."""

    @property
    def words(self) -> list[str]:
        """The words of its name, each in the singular."""
        return words_of(self.name)

    @property
    def has_effect(self) -> bool:
        """Whether the tool has an effect, by its `readOnlyHint`, or else by its name."""
        if self.is_read_only is not None:
            return not self.is_read_only
        return not self.is_safe_to_call and not (_READS.intersection(self.words[:1]) and not self._names_a_change)

    @property
    def is_safe_to_call(self) -> bool:
        """Whether the tool certainly only reads. Then `probe` may call it unasked, and no config needs to fence it."""
        if self.is_read_only is not None:
            return self.is_read_only
        if _MAY_DO_MORE.intersection(words_as_written(self.name)):
            return False
        reads = _ONLY_READS.intersection(self.words[:1]) or {"get", "read"}.intersection(self.words[:2])
        return bool(reads) and not self._names_a_change

    @property
    def _names_a_change(self) -> bool:
        """True for `search_and_replace` and `get_or_create`, and not for `list_updates`."""
        return bool(_WRITES.intersection(words_as_written(self.name)))

    @property
    def subject(self) -> str | None:
        """The word after the verb of its name: "issue" for `jira_update_issue_status`. None if it has only one word."""
        words = self.words
        for verb, subject in pairwise(words):
            if verb in _WRITES or verb in _MAKES:
                return subject
        return words[-1] if words[1:] else None

    @property
    def makes_something(self) -> bool:
        """Whether the tool creates an object that may have existed before."""
        return any(word in _MAKES for word in self.words)

    @property
    def parameters(self) -> Mapping[str, Schema]:
        """Name -> schema of a parameter."""
        return properties_of(self.takes)

    @property
    def required(self) -> list[str]:
        """The required parameters. All parameters if the schema does not say it."""
        required = self.takes.get("required")
        if required:
            return [name for name in required if name in self.parameters]
        return list(self.parameters)

    def options_shared_with(self, other: "ListedTool") -> list[str]:
        """The parameters that both tools have, and that the other does not require. They often say where or how much.

        Switches such as `force` are left out, because they mean something else for each tool.
        """
        return [
            name
            for name, schema in other.parameters.items()
            if name in self.parameters and name not in {*other.required, *BODIES} and schema.get("type") != "boolean"
        ]


def tool_of(listed: Mapping[str, Any], seen: ObservedCalls = NOTHING_SEEN) -> ListedTool:
    """Read a tool from the answer to `tools/list`."""
    hints = as_object(listed.get("annotations"))
    is_read_only = hints.get("readOnlyHint", False if hints.get("destructiveHint") is True else None)
    gives = listed.get("outputSchema")
    return ListedTool(
        str(listed.get("name")),
        as_object(listed.get("inputSchema")),
        gives if isinstance(gives, dict) else None,
        is_read_only if isinstance(is_read_only, bool) else None,
        seen,
        is_idempotent=hints.get("idempotentHint") is True,
    )


def as_object(value: Any) -> Mapping[str, Any]:
    """The value if it is a JSON object, and otherwise an empty one."""
    return value if isinstance(value, dict) else {}


def properties_of(schema: Schema) -> Mapping[str, Schema]:
    """The fields that the schema of an object describes: name -> schema."""
    return {name: as_object(value) for name, value in as_object(schema.get("properties")).items()}
