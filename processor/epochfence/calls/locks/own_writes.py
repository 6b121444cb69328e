"""Tell a call's own write from somebody's edit, if the call has not recorded the state that it left.

`write_page("new")` gets a 503, and a person corrects the page by hand. The call's last undo now finds a changed page,
and must decide whose change that is. It is the call's in these cases, and otherwise the undo is escalated:

1. The *first look* finds it. The tool's own process takes that look as it gives the call up, before anybody can react.
2. It is *expected*: each changed value is an argument of the call, or the state is the one that `after=` declares.
3. An earlier run of the undo has found the same state, and has failed.

A request takes effect once. So when its write has been undone, the same state is somebody's manual retry.
Agents and the MCP proxy share this rule.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from epochfence.calls.ledgers import StateChange
from epochfence.calls.tools import StateHistory

# Each is stored in place of the digest `StateChange.found`.
_SEEN = "seen"
_UNDONE = "landed"

_MISSING: Any = object()


@dataclass(slots=True)
class WriteInDoubt:
    """What a call's undos have stored about its write: the digests of the states that they took for it."""

    history: StateHistory | None
    """None for a call that has saved no state with its locks. Nothing is stored then."""
    seen_digests: set[str]
    is_undone: bool

    @classmethod
    async def fetch(cls, history: StateHistory | None) -> "WriteInDoubt":
        changes = [] if history is None else await history.fetch_own_changes()
        seen_digests = {change.left for change in changes if change.found == _SEEN}
        return cls(history, seen_digests, is_undone=any(change.found == _UNDONE for change in changes))

    def is_own(self, *, was_seen: bool, is_trusted: bool, is_expected: bool, has_result: bool) -> bool:
        """Judge a state that is not the old one. `is_trusted`: the first look, or a late result, has shown it."""
        if self.is_undone:
            return has_result and is_expected and not was_seen  # the tool went on, and wrote the rest of its batch
        return was_seen or is_trusted or is_expected

    async def record_seen(self, digest: str) -> None:
        """Call it before the undo, whose retry must recognize the write."""
        if self.history is not None and digest not in self.seen_digests:
            await self.history.record_for_call(StateChange(_SEEN, digest))
            self.seen_digests.add(digest)

    async def record_undone(self, old_digest: str) -> None:
        """Call it after each undo that succeeds."""
        if self.history is not None and self.seen_digests and not self.is_undone:
            await self.history.record_for_call(StateChange(_UNDONE, old_digest))
            self.is_undone = True


def is_made_of_arguments(old: Any, new: Any, arguments: Mapping[str, Any]) -> bool:
    """Whether `new` differs from `old` only by values that are among the arguments. All three are JSON values.

    For `rename(id=7, title="b")`, that is so from `{"title": "a", "owner": "ada"}` to `{"title": "b", "owner": "ada"}`.
    No argument explains that something was removed, unless it replaces the whole list or object.
    """
    return _is_explained(old, new, None, list(_iter_values(arguments)))


def _iter_values(container: Any, name: str | None = None) -> Iterator[tuple[str | None, Any]]:
    """Yield the values at every depth, each with the name of its field."""
    if isinstance(container, Mapping):
        fields = list(container.items())
    else:
        fields = [(name, item) for item in container] if isinstance(container, list) else []
    for field, value in fields:
        yield field, value
        yield from _iter_values(value, field)


def _is_explained(old: Any, new: Any, name: str | None, given: list[tuple[str | None, Any]]) -> bool:
    if _is_equal(old, new) or _is_given(new, name, given):
        return True
    is_created = old is None or old is _MISSING
    if isinstance(new, dict) and (isinstance(old, dict) or (is_created and new)):
        fields = {} if is_created else old
        is_kept = fields.keys() <= new.keys()
        return is_kept and all(_is_explained(fields.get(key, _MISSING), new[key], key, given) for key in new)
    if isinstance(new, list) and (isinstance(old, list) or (is_created and new)):
        items = [] if is_created else old
        if len(items) == len(new):
            return all(_is_explained(*pair, name, given) for pair in zip(items, new, strict=True))
        added = [item for item in new if item not in items]
        is_kept = len(new) - len(added) == len(items)
        return is_kept and all(_is_explained(_MISSING, item, name, given) for item in added)
    return False


def _is_given(value: Any, name: str | None, given: list[tuple[str | None, Any]]) -> bool:
    """A flag or an empty value is too common to count under another name: `notify=True` does not explain `done`."""
    is_flag = isinstance(value, bool)
    if is_flag and name is None:  # it is the whole state
        return any(value is other for _, other in given)
    needs_name = is_flag or value in (None, "", [], {})
    return any(_is_equal(value, other) and (field == name or not needs_name) for field, other in given)


def _is_equal(one: Any, other: Any) -> bool:
    return bool(one == other) and isinstance(one, bool) == isinstance(other, bool)
