"""Forward recovery ("finishing") for tools with `in_doubt="finish"`.

A call is *in doubt* if it has no result but may have had a side effect. Say `charge_card` times out. By default the
charge is undone. This package completes it instead: it waits for a late result, searches the backend with the tool's
`lookup` function, or retries with the same idempotency key.

- `rules`: the decision logic, as pure functions.
- `retry_loop`: makes lookups and attempts for a `waiting_caller`, based on what the `call_observer` has read.
- `opened_call`: reports the outcome.
- `reconciler`: takes over once the call is aborted. It keeps a late result or lets the undo start.
- `duplicate_calls`: gives a model that repeats a call the result of the original, using `duplicate_index`.
- `resend_offers`: lets it send an escalated call again, with `allow_resend`.
- `duplicate_rules`: the table for such a repeat, which the MCP proxy uses too.
- `expired_leases`: finds a call whose process has died, and that its model should therefore repeat.
- `remote_attempt`: reports the outcome of a tool that runs in an MCP server.
"""
