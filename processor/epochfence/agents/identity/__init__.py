"""Decide whether two invocations of a fenced function are the same call, so that a retry does not run it twice.

For example, all invocations of a tool with `key="order"` for order 5 share one call_id. Start with `call_identity`.
"""
