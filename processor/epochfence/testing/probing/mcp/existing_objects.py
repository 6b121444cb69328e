"""Keep `mcp probe` from undoing an object that is older than its call. No I/O.

An undo that uses only the call's arguments removes whatever they name. `delete_people(team="blue", names=["Ada",
"Bob"])` has two *targets*, ("blue", "Ada") and ("blue", "Bob"), and does harm if either of them existed.
"""

from collections.abc import Iterator
from itertools import islice, product
from typing import Any

from epochfence.mcp_proxy.fence.undo_plan import ToolRequest
from epochfence.testing.probing.mcp.server_state import ServerState, collect_scalars, count_word, format_request
from epochfence.text.names import split_singular_words

Target = tuple[Any, ...]

_MAX_TARGETS = 10_000
_CREATE_VERBS = frozenset(["add", "append", "book", "create", "insert", "post", "reserve", "upload"])
_STORE_VERBS = frozenset(["put", "save", "set", "store", "upsert", "write"])
_DELETE_VERBS = frozenset(["del", "delete", "drop"])


def may_remove_object(tool: str, undo: str) -> bool:
    """Whether, going by both names, the undo removes the object that the call names. `unlock_file` does not."""
    words = split_singular_words(tool)
    deletes_stored_value = not _STORE_VERBS.isdisjoint(words) and not _DELETE_VERBS.isdisjoint(
        split_singular_words(undo)
    )
    return deletes_stored_value or not _CREATE_VERBS.isdisjoint(words)


def list_targets(undo_arguments: Any, call_arguments: dict[str, Any]) -> list[Target]:
    """Flags and the config's constants, such as `force = true`, name no object unless there is nothing else."""
    from_call = collect_scalars(call_arguments)
    targets = islice(_expand(undo_arguments), _MAX_TARGETS)
    return [tuple(value for value in target if value in from_call) or target for target in targets if target]


def _expand(value: Any) -> Iterator[Target]:
    if isinstance(value, dict):
        for parts in product(*map(_expand, value.values())):
            yield tuple(scalar for part in parts for scalar in part)
    elif value is None or isinstance(value, bool) or value in ("", []):
        yield ()
    elif isinstance(value, list):
        for item in value:
            yield from _expand(item)
    else:
        yield (value,)


def is_any_listed(targets: list[Target], reads: list[ToolRequest], state: ServerState) -> bool:
    """Whether a read lists a target. Numbers match by coincidence, and a read may echo what it was asked for."""
    listings = " ".join(state[format_request(read)] for read in reads if not read.arguments)
    for read in reads:
        asked = collect_scalars(read.arguments)
        text = state[format_request(read)] if read.arguments else listings
        for target in targets:
            names = [value for value in target if value not in asked]
            if names and all(isinstance(name, str) and count_word(text, name) for name in names):
                return True
    return False


def find_older_target(targets: list[Target], before: ServerState, after: ServerState) -> Target | None:
    """Return a target of a batch that a read showed already, and shows as often while it has gained another."""
    for key, old_text in before.items():
        gained = [target for target in targets if _count(after[key], target) > _count(old_text, target)]
        for target in targets:
            if gained and target not in gained and _count(old_text, target):
                return target
    return None


def _count(text: str, target: Target) -> int:
    return min(count_word(text, str(value)) for value in target)
