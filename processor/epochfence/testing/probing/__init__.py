"""The two probes, which test a tool and its undo against a real backend: `probe` and `epochfence mcp probe`.

A probe reproduces the worst cases of production, and watches the backend's *state*. For example, it books a seat,
discards the result, runs the undo, and checks that the seat is free again.

- Both: a `target` supplies a tool, an undo and `observe`, and compares states. `shared_scenarios` runs on any target.
  The `recorder` turns each scenario's outcome into a pass, a skip or a finding of the `report`.
- `probe`: its target is `session`. `entry` runs the checks in `scenarios`, `bystanders`, `network` and
  `callback_faults`.
- `mcp probe` is in `mcp/`.
"""
