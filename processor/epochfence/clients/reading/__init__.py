"""Readers for the processor's output: its decisions, and the epoch table with the latest state of each call.

For example, `Decisions(connection).read()` streams decisions, and `.apply(...)` maintains a SQL view from them.
"""
