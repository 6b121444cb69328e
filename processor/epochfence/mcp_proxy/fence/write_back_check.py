"""Keep the write-back of a call in doubt from erasing an edit. The rule is that of `calls/locks/own_writes.py`."""

from typing import Any

from epochfence.calls import Effect
from epochfence.calls.locks.own_writes import WriteInDoubt, is_made_of_arguments
from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.fence.undo_plan import AFTER_KEY, CallValues, digest_state, was_absent
from epochfence.mcp_proxy.json_paths import MISSING, fill_template, iter_paths, uses_root


async def is_own_state(
    tool: ToolConfig, effect: Effect, values: CallValues, state: CallValues, write: WriteInDoubt
) -> bool:
    """Judge `state`, which `before` has just read, and remember it if it is the call's write."""
    digest = digest_state(tool, state)
    assert digest is not None
    if digest == digest_state(tool, values):
        return True
    is_own = write.is_own(
        was_seen=digest in write.seen_digests,
        is_trusted=effect.is_first_look or digest == values.get("result", {}).get(AFTER_KEY),
        is_expected=is_made_of_arguments(_select(tool, values), _select(tool, state), values.get("arguments", {})),
        has_result="result" in values,
    )
    if is_own:
        await write.record_seen(digest)
    return is_own


def _select(tool: ToolConfig, state: CallValues) -> dict[str, Any] | None:
    """Return the parts of the state that the undo writes back, each under the name of the undo's argument."""
    if was_absent(tool, state):
        return None
    parts = {}
    for name, template in tool.undo_arguments.items():
        values = [fill_template(path, state) for path in iter_paths(template) if uses_root(path, "before")]
        if found := [value for value in values if value is not MISSING]:
            parts[name] = found[0] if len(found) == 1 else found
    return parts
