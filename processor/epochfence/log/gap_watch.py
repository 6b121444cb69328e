"""Tell a gap in `decisions` from harmless void decisions, for a reader that follows the log and so sees no end.

With `*` for a checkpoint, the runs after the bar are void (protocol/seal.py):

    1 2* | 4* 5 6*      Seq 3 is missing, and the processor has gone on. It will never decide that input again.
    1 2* | 4*           A delayed abort may have removed seq 3. A processor that restarts decides it again.
    1 2* | 2 3* 4*      A zombie has repeated seq 2. Nothing is missing, unless its line is the one that goes on.

The first reader is *cut off* at once, the second after a grace period, and the third if the void runs span one.
"""

import time
from typing import Any, Final

from epochfence.errors import LogError
from epochfence.protocol.seal import Seal

GRACE_S: Final = 20.0
"""With the default timeouts, another processor has taken over by then."""


def lost_decisions_error(topic: str, partition: int, seq: int) -> LogError:
    return LogError(
        f"{topic}[{partition}]: seq {seq} is missing: decisions were lost. `epochfence audit verify` lists all faults"
    )


class GapWatch:
    """Lives from a seal's `trailing_gap_seq` until its next sealed run. Timestamps are those of the void records."""

    def __init__(self, seal: Seal[Any], timestamp_ms: int) -> None:
        assert seal.trailing_gap_seq is not None
        self.seq = seal.trailing_gap_seq
        self.last_timestamp_ms = timestamp_ms
        self.end_offset: int | None = None
        """For a reader without EOF events: the partition's end when `is_cut_off` was first true."""
        self._seal = seal
        self._first_timestamp_ms = timestamp_ms
        self._found_at_s = time.monotonic()

    def is_gap(self) -> bool:
        """Whether a zombie does not explain the void runs. If so, the reader has not caught up."""
        return self._seal.broken_run_count > 0 or self.last_timestamp_ms - self._first_timestamp_ms > GRACE_S * 1000

    def is_cut_off(self) -> bool:
        """Whether the reader must fail, provided that the rest of the partition seals nothing."""
        if self._seal.broken_run_count == 1:
            return time.monotonic() - self._found_at_s > GRACE_S
        return self.is_gap()


def update_gap_watch(watch: GapWatch | None, seal: Seal[Any], timestamp_ms: int) -> GapWatch | None:
    """Return the partition's watch after a checkpoint with this timestamp was added to `seal`."""
    if seal.trailing_gap_seq is None:
        return None
    watch = watch or GapWatch(seal, timestamp_ms)
    watch.last_timestamp_ms = timestamp_ms
    return watch
