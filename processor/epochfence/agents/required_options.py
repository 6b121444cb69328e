"""The options of `@fenced` that have no safe default, because only the tool's author knows the answer.

a tool with                          must state    because a wrong guess
`undo=None`                          `key`         sends a reworded retry as a second mail
`lookup`, and not `idempotent`       `settle`      takes a search that lags for proof that nothing happened
`settle`, an undo, and no `before`   `deferred`    misses a job behind a 202, or deletes a record that reused the id
"""

from epochfence.errors import UsageError

_KEY = (
    'undo=None needs key=, because a duplicate cannot be taken back. Write key="PARAMETER" to name what identifies '
    "the operation, or key=None if each new request is to run"
)
_SETTLE = (
    "lookup= needs settle=, because a search that lags finds nothing, and the call then counts as without effect. "
    "Write settle=SECONDS, the longest time that a write takes to show in the search"
)
_DEFERRED = (
    "settle= needs deferred=, which decides whether the undo of a success runs a second time. Write deferred=False if "
    "the effect exists when the tool returns, or deferred=True if it may not, as after a 202"
)


def require_declarations(
    *,
    has_undo: bool,
    is_irreversible: bool,
    has_before: bool,
    trusts_lookup: bool,
    states_key: bool,
    states_deferred: bool,
    stated_settle_ms: int | None,
) -> None:
    """Raise one UsageError that names every missing option."""
    missing = []
    if is_irreversible and not states_key:
        missing.append(_KEY)
    lacks_settle = trusts_lookup and stated_settle_ms is None
    if lacks_settle:
        missing.append(_SETTLE)
    if (stated_settle_ms or lacks_settle) and has_undo and not has_before and not states_deferred:
        missing.append(_DEFERRED)
    if missing:
        raise UsageError(". ".join(missing))
