"""Garbage collector tuning for processes that hold many call records."""

import gc


def reduce_gc_frequency() -> None:
    """Raise the GC thresholds. Call records form no cycles, and with the defaults the GC took 20% of the run time."""
    gc.set_threshold(100_000, 50, 100)
