"""Stores the exceptions of tools (`stored_errors`), and rebuilds them on replay (`restored_errors`).

`clients/tool_errors/` classifies them.
"""
