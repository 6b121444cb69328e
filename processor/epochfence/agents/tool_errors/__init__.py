"""Stores the exceptions of tools (`stored_errors`), and rebuilds them on replay (`error_classes`, `restored_errors`).

`clients/tool_errors/` classifies them.
"""
