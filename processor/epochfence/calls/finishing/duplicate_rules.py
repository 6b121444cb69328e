"""Decides how the MCP proxy handles a client that sends a duplicate of a call whose outcome it never received.

1. The duplicate counts as a retry only if it is certainly from the same account, the client made no other write in
   between, and the two calls may not belong to one reply of the model. A retry gets the original call's result, and the
   tool does not run.
2. If the original had no effect, the duplicate runs.
3. Otherwise the duplicate is rejected once, and runs if the client sends it again. If the tool is idempotent and the
   original's outcome is unknown, the duplicate runs immediately.
"""

from enum import Enum, auto
from typing import NamedTuple


class EffectStatus(Enum):
    """What is known about the effect of a call."""

    RUNNING = auto()
    SUCCEEDED = auto()
    FAILED = auto()
    UNKNOWN = auto()


class DuplicateAction(Enum):
    RUN = auto()
    REPLAY = auto()
    WAIT = auto()
    REJECT = auto()


class DuplicateComparison(NamedTuple):
    """How a duplicate call relates to the original."""

    original_status: EffectStatus
    is_same_account: bool
    has_write_between: bool
    is_idempotent: bool
    is_parallel: bool = False  # it came within a moment, while the client still seemed to wait for the original

    @property
    def is_retry(self) -> bool:
        return self.is_same_account and not self.has_write_between and not self.is_parallel

    @property
    def action(self) -> DuplicateAction:
        if self.original_status is EffectStatus.FAILED:
            return DuplicateAction.RUN
        if self.original_status is EffectStatus.UNKNOWN:
            return DuplicateAction.RUN if self.is_idempotent else DuplicateAction.REJECT
        if not self.is_retry:
            return DuplicateAction.REJECT
        return DuplicateAction.REPLAY if self.original_status is EffectStatus.SUCCEEDED else DuplicateAction.WAIT
