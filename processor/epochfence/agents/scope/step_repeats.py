"""Refuse a second equal call in a step that does not state `repeats`.

In `lock(); unlock(); lock()` the last call must run. In a retry loop it must not. Only the author knows which it is.
A call counts from its start, unless it then ends without a success for its caller. So a retry after an error or a
cancellation is no repeat, and neither is a call in another run of the block, which has its own `StepCalls`.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from epochfence.errors import UsageError


@dataclass(eq=False)
class Claim:
    has_succeeded: bool = False


class StepCalls:
    """The running and successful calls of one `with fence.step(…)` block. Thread-safe."""

    def __init__(self) -> None:
        self._claim_by_fingerprint: dict[str, Claim] = {}

    @contextmanager
    def claim(self, tool_name: str, fingerprint: str) -> Iterator[Claim]:
        """Reserve a tool with its arguments while the call runs, and for good if the caller sets `has_succeeded`."""
        claim = Claim()
        if self._claim_by_fingerprint.setdefault(fingerprint, claim) is not claim:
            raise UsageError(
                f"{tool_name} was called a second time with equal arguments in one step, and did not run. Write "
                'fence.step(…, repeats="new") if each call must run, or repeats="same" if the second is a retry that '
                "should get the first one's result"
            )
        try:
            yield claim
        finally:
            if not claim.has_succeeded:
                del self._claim_by_fingerprint[fingerprint]
