"""Recognizes the untested undos that `mcp check` wrote in 0.2.0 and 0.3.0, so that `mcp serve` can warn about them."""

from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.json_paths import is_optional, is_path, uses_root


def may_be_legacy_guess(tool_config: ToolConfig) -> bool:
    """Whether the tool's config has one of the shapes that those releases generated."""
    keys = tool_config.model_fields_set - {"timeout_s", "doubtful", "failed", "harmless"}
    # Both releases guessed undo arguments from the field names of the result.
    if uses_root(tool_config.undo_arguments, "result"):
        return keys <= {"undo", "undo_arguments", "undo_covers", "resource"}
    if keys - {"before", "before_arguments"} != {"undo", "undo_arguments"}:
        return False
    # 0.2.0 also guessed them from the call's argument names.
    for value in tool_config.undo_arguments.values():
        is_argument = is_path(value) and uses_root(value, "arguments") and not is_optional(value)
        if not is_argument and value != "$.before.text":
            return False
    return True
