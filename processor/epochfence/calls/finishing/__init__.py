"""Finishes a call that is in doubt, in place of undoing it: `in_doubt="finish"`.

- `rules`: all decisions, as pure functions.
- `tries_ledger`: the state that the replicas share about the tries of a call.
- `lease`: the right to run a try. An `idempotent` tool that is undone in doubt uses it too.
- `retry_loop`: waits for the caller, asks `lookup`, and begins tries.
- `attempt`: runs the tool once, holds its lease, and reports its end.
- `retry_rules`: whether a try that has raised is retried, and when.
- `reconciler`: the compensation of a fenced call. It keeps a late answer, or lets the undo begin.
- `duplicate_calls`: finds the earlier call whose answer an equal call of the conversation gets.
- `client_retries`, `deliveries`, `remote_attempt`: the same for the remote clients and servers of the MCP proxy.
"""
