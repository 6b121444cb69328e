"""Tracks which call outcomes have reached the MCP proxy's clients, so that a client's retry can be recognized.

A client disconnects during `charge_card`. The call is *undelivered* until some client has its outcome. Start at
`tracker`, which shares that among the replicas through `ledger`. `outcome_watcher` follows such a call in the log.
"""
