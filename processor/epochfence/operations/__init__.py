"""The logic behind the operator commands. `epochfence.cli` parses their options and prints their results.

`diagnostics` implements `epochfence doctor`. Most others are named after their command, as `archiving` is after
`archive`. In their names, "cluster" means a Kafka log and "file" a SQLite log.
"""
