"""Implements `probe`, which tests a user's tool, undo and lookup against a real test backend.

The probe reproduces the worst cases of production, and watches the backend through the user's `observe` function. For
example, it books a seat, discards the result, runs the undo, and checks that the seat is free again.

`entry` runs the checks in `scenarios`, `bystanders`, `network` and `callback_faults`, which are built from the steps in
`session`.
"""
