"""Decide whether a request returns the outcome that it finds in the log, or runs the tool again.

The log accepts each call_id once, so a call is a series of *runs*, each with a call_id of its own. A new run starts
only if the earlier ones have left no effect. Start at the table in `outcome_reuse.py`.

For example, the booking `order-42` times out and is undone (run 0). The next request for it opens run 1.
"""
