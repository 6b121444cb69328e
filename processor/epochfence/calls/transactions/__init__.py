"""Transactions (sagas): blocks of user code whose calls are rolled back together. Start at `transaction.py`.

A transaction is logged as a call without a tool, and the calls in its block are nested in that call. A nested call is
*in flight* if it has no outcome yet when the block ends.

For example, a block books a flight and then raises. That aborts the transaction, whose undo cancels the flight.
"""
