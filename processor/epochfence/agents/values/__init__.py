"""Serialize a tool's arguments, results and `before` snapshots for the log, and restore them.

An undo or a retry may run in another process, after a deploy. It must still get `Decimal("1.50")` rather than the
string "1.50", or fail if the original value cannot be restored. Start with `codec`.
"""
