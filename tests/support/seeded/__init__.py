"""Whole runs from a seed: the engine's own task, recovery and watchdog, and the real clients, on a simulated log.

    python -m tests.support.seeded --seed 7          one run, with what happened
    python -m tests.support.seeded --seeds 5000      many; each failing seed is printed first

docs/internals/testing.md (Deterministic simulation) says what is simulated and what is not.
"""
