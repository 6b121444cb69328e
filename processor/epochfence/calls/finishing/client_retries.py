"""The rule for a remote client's call that equals an earlier call whose outcome the client has not received.

1. It is a retry only if it is certainly of the same account, and no other write of that client lies between the two.
   A retry gets the first call's answer, and the tool does not run.
2. If the first call had no effect, the new one runs.
3. In every other case it is refused once, and runs if the client asks again. An idempotent tool needs no refusal for
   an unknown outcome.
"""

from enum import Enum, auto
from typing import NamedTuple


class Fate(Enum):
    """What is known about the effect of a call."""

    RUNNING = auto()
    SUCCEEDED = auto()
    FAILED = auto()
    UNKNOWN = auto()


class RepeatAction(Enum):
    """The treatment of the later call."""

    RUN = auto()
    REPLAY = auto()
    WAIT = auto()
    REFUSE = auto()


class Repeat(NamedTuple):
    """The facts about two equal calls. `fate` is that of the first."""

    fate: Fate
    is_same_account: bool
    has_write_between: bool
    is_idempotent: bool

    @property
    def is_retry(self) -> bool:
        """Whether the later call stands for the first one (rule 1)."""
        return self.is_same_account and not self.has_write_between

    @property
    def action(self) -> RepeatAction:
        """The treatment of the later call, by the module's rules."""
        if self.fate is Fate.FAILED or (self.fate is Fate.UNKNOWN and self.is_idempotent):
            return RepeatAction.RUN
        if self.fate is Fate.UNKNOWN or not self.is_retry:
            return RepeatAction.REFUSE
        return RepeatAction.REPLAY if self.fate is Fate.SUCCEEDED else RepeatAction.WAIT
