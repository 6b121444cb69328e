"""Recognizes the undos that `mcp check` of 0.2.0 and 0.3.0 wrote into a config without trying them."""

from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.json_paths import is_optional, is_path, uses


def may_be_a_guess(table: ToolConfig) -> bool:
    """Whether a table has a form in which `check` of an earlier release made an undo active without a proof."""
    keys = table.model_fields_set - {"timeout_s", "doubtful"}
    if uses(table.undo_arguments, "result"):  # 0.2.0 and 0.3.0 trusted the names of an answer's fields
        return keys <= {"undo", "undo_arguments", "undo_covers", "resource"}
    if keys - {"before", "before_arguments"} != {"undo", "undo_arguments"}:
        return False
    for value in table.undo_arguments.values():  # 0.2.0 also trusted the names of the arguments
        is_argument = is_path(value) and uses(value, "arguments") and not is_optional(value)
        if not is_argument and value != "$.before.text":
            return False
    return True
