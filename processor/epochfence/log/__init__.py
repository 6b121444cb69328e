"""The log of events and decisions, which the processor, the clients and the audit use.

`interface.py` defines a log. There are three: `kafka/` is on a cluster, `file/` is in a SQLite file, and `memory.py` is
for tests. `choice.py` chooses one by the settings. Only decisions that a checkpoint seals count:
`sealed_records.py` finds them for a reader that follows the log, and `sealed_range.py` in the log's past.
"""


def __getattr__(name: str) -> object:
    """Release 0.1.0 had the program's logger here (see `epochfence.compat.import_paths`)."""
    if name not in ("Log", "PrintableLines"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from epochfence import logger

    return getattr(logger, name)
