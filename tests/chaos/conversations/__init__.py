"""Conversations of real agent frameworks with a shop that fails, on replicas that are killed.

See docs/internals/testing.md.
"""
