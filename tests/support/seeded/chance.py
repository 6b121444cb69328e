"""Where every accident of a run comes from: one seeded generator, and the list of what happened."""

import asyncio
import random
from collections import Counter


class Chance:
    """The dice of one run. Everything that it says is noted with the virtual time, and counted."""

    def __init__(self, seed: int) -> None:
        self.dice = random.Random(seed)
        self.faults = True
        """Whether anything may still go wrong."""
        self.happened: list[str] = []
        self.counts: Counter[str] = Counter()
        self.problems: list[str] = []
        self.clumsiness = self.dice.choice((0.3, 1.0, 2.0))
        """How much more or less often than usual something goes wrong in this run."""
        self.is_long = self.dice.random() < 0.06
        """Most runs are short: many of them find more than few long ones in the same time."""
        self.tears = self.dice.random() < 0.5
        """Whether a slot may fail to notice that its connection was lost in a commit. Then the request that is held up
        ends the next transaction half-way."""

        self.has_disks = seed % 4 == 3
        """Whether closed calls lie in a store. No throw of the dice: an old seed stays the run that it was."""
        self.sender_dice = random.Random(f"sender of {seed}") if seed % 5 == 4 else None
        """For a sender whose open transactions hide answers, if the run has one."""
        self.operator_dice = random.Random(f"operator of {seed}") if seed % 3 == 0 else None
        """For an operator who deletes the oldest records of the table, if the run has one."""
        self.cuts_running_tables = seed % 6 == 0
        """Whether that operator also does so under a running worker, which then writes its rows back."""

    def strikes(self, fault: str, probability: float, where: str = "") -> bool:
        """Whether this fault happens now."""
        if not self.faults or self.dice.random() >= probability * self.clumsiness:
            return False
        self.counts[fault] += 1
        self.note(f"{fault} {where}".rstrip())
        return True

    def delay_s(self, mean_s: float) -> float:
        """How long something takes; now and then much longer."""
        if self.faults and self.dice.random() < 0.03:
            mean_s *= 30
        return self.dice.expovariate(1 / mean_s)

    def note(self, what: str) -> None:
        """Something happened."""
        self.happened.append(f"{asyncio.get_running_loop().time():10.3f}  {what}")

    def problem(self, what: str) -> None:
        """Something happened that must not."""
        self.problems.append(what)
        self.note(f"PROBLEM: {what}")
