"""Implements `probe`, which tests a user's tool, undo and lookup against a real test backend.

The probe reproduces the worst cases of production, and watches the backend through the user's `observe` function. For
example, it books a seat, discards the result, runs the undo, and checks that the seat is free again.
- `entry`: the public functions and the scenario loop.
- `scenarios`: the scenarios and their checks. `advice` has the suggested fix for each check.
- `network`: the network fault scenario. `exchanges` decides when to inject a fault, `sockets` patches Python's sockets,
  and `state_changes` compares the effects of different calls.
- `session`: the steps that scenarios are built from.
- `calls`: one simulated fenced call. `invoking` calls a tool through its agent framework.
- `states`: copies and formats the values that `observe` returns.
- `workers`: runs user functions that may hang.
"""
