"""The logic behind the operator commands. `epochfence.cli` parses their options and prints their results.

Most modules are named after their command: `doctor`, `resolve`, `repair`, `watch`, `publish`, `archive`, `import` and
`compact`. A command that supports both Kafka and SQLite logs may have a module for each, such as `cluster` and
`file`.
"""
