"""Tracks which call outcomes have reached the MCP proxy's clients, so that a client's retry can be recognized.

A client disconnects during `charge_card`. The call is *undelivered* until some client has its outcome.

- `tracker`: the undelivered calls, each a `tracked_outcome`. Start here.
- `ledger`: shares them among the replicas.
- `outcome_watcher`: follows one in the log.
"""
