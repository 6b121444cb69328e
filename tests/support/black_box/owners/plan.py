"""Draws a seed's options and steps."""

import random
from typing import NamedTuple

from tests.support.black_box.plan import Crash

TIMEOUT_S = 6
SETTLE_S = 4
USERS = ("ada", "bob", "eve")
ALLOWED_USERS = {1: USERS, 2: ("ada", "bob"), 3: ("ada",)}
"""By order."""
SHAPES = {
    "replaces": lambda page, text: page | {"text": text},
    "adds a tag": lambda page, text: page | {"tags": sorted([*page["tags"], text])},
    "appends": lambda page, text: page | {"text": f"{page['text']} {text}"},
    "normalizes": lambda page, text: page | {"text": f"<p>{text}</p>"},
}
PLAIN_SHAPES = ("replaces", "adds a tag")
_FATES = ["503", "answer lost", "late request", "hangs", "hangs after its write", "late answer"]


class Step(NamedTuple):
    kind: str
    """A tool's name, "edit" or "rollback"."""
    user: str
    pause_s: float
    replica: int
    order: int
    fate: str
    """Of a call's first request. A retry is healthy."""
    is_in_transaction: bool
    edit_after_s: float | None
    """For a write: when a person edits its page, counted from its start."""


class Plan:
    def __init__(self, seed):
        self._chance = chance = random.Random(f"owners {seed}")
        self.seed = seed
        self.shares_results = chance.random() < 0.4
        self.shape = chance.choice(list(SHAPES))
        self.declares_after = chance.random() < 0.4
        self._fault_rate = chance.choice([0.2, 0.6])
        self.crashes = [[self._draw_crash()] if chance.random() < 0.2 else [] for _ in range(2)]
        kinds = chance.choice(
            [["open_ticket", "open_ticket", "rollback"], ["pay"], ["write"] * 3 + ["rollback", "edit"]]
        )
        self._users = chance.choice([USERS[:2], USERS[::2], USERS])
        self._orders = chance.choice([[1], [2], [1, 2, 3]])
        self.steps = [self._draw_step(chance.choice(kinds)) for _ in range(chance.randint(3, 6))]

    def _draw_crash(self):
        return Crash(None, self._chance.randrange(3, 40), self._chance.choice([0.5, 20]))

    def _draw_step(self, kind):
        chance = self._chance
        return Step(
            kind,
            chance.choice(USERS[:1] if kind in ("write", "edit") else self._users),
            pause_s=chance.choice([0, 0, 0.7, 3, 60]),
            replica=chance.randrange(2),
            order=chance.choice(self._orders),
            fate=chance.choice(_FATES) if chance.random() < self._fault_rate else "healthy",
            is_in_transaction=kind != "write" and chance.random() < 0.2,
            edit_after_s=chance.uniform(0.5, TIMEOUT_S + SETTLE_S + 4) if chance.random() < 0.5 else None,
        )

    def __str__(self):
        traits = {name: value for name, value in vars(self).items() if name[0] != "_" and name != "steps"}
        return "\n".join(map(str, [traits, *self.steps]))
