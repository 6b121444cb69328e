"""`probe`: plays the fence's worst cases against a tool and its test backend.

- `entry`: the public functions, and the order of the scenarios.
- `scenarios`: the sequences and their checks. `advice` has the usual fix for each.
- `network`: the scenario that fails each network exchange. `exchanges` counts them and decides on the fault, `sockets`
  wraps Python's sockets, and `changes` compares the effects of different calls.
- `session`: the steps from which a scenario is made.
- `calls`: one call with its stored values, its undo and its lookup. `invoking` starts a framework's tool object.
- `states`: copies and describes what `observe` returns.
- `workers`: runs functions that may never return.
"""
