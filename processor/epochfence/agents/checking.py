"""The public path of `check_tools`. It audits a log, so its code is among the tools, in `testing/tool_checks.py`."""

from epochfence.testing.tool_checks import ToolCheck, ToolFinding, check_tools

__all__ = ["ToolCheck", "ToolFinding", "check_tools"]
