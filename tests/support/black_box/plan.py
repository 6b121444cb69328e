"""Draws a scenario from a seed. Even seeds give the first tool every combination of options in turn.

Uniform draws rarely make two calls meet. So most scenarios have a *focus*, which makes one kind of meeting likely.
"""

import random
from dataclasses import dataclass, field
from itertools import product
from typing import NamedTuple

from tests.support.black_box.hardships import OUTAGE, SMALL_CACHES, draw_hardships

TIMEOUT_S = 6
SETTLE_S = 3
MAX_TIMEOUT_S = 12
_LIKELY_OPTIONS = {
    "shared key": {"key": True, "resource": None},
    "duplicate": {"idempotent": True, "resource": None},
    "nested": {"resource": "before"},
}
_TURNS = {
    None: [(1,), (2,), (1, 1), (2, 1), (3,), (2, 2), (3, 2, 1)],
    "shared key": [(2, 1), (2, 1), (2, 2)],
    "duplicate": [(1,), (1,), (2,)],
    "nested": [(1,), (2,), (2,), (2, 1)],
    "crash": [(1,), (1,), (2,), (1, 1)],
}
"""The number of turns of each conversation."""


class Options(NamedTuple):
    in_doubt: str
    idempotent: bool
    undo: bool
    key: bool
    lookup: bool
    max_timeout: bool
    resource: str | None
    refusal: str | None
    """The option by which the tool declares a refusal."""


COMBINATIONS = [
    Options(*values)
    for values in product(
        ("undo", "finish"), *[(True, False)] * 5, (None, "resource", "before"), (None, "no_effect", "refused")
    )
]
random.Random(0).shuffle(COMBINATIONS)  # so that a short range of seeds is varied


class Job(NamedTuple):
    """The work of a call. Its tool first calls the job `inner`, and goes on after a failure of that if it `catches`."""

    tool: int
    row: int
    inner: int | None
    catches: bool


@dataclass
class Turn:
    """`kind`: "step", "transaction", "failing transaction", "rollback" or "undo"."""

    kind: str
    pause_s: float
    replica: int
    jobs: list = field(default_factory=list)
    duplicate_after_s: float | None = None
    cancel_after_s: float | None = None
    on_cancel: str = "leave"
    is_redelivered: bool = True
    """Whether the turn runs again after a crash or a cancellation. Otherwise it is abandoned."""
    asks_again: bool = False
    """Whether the model makes an equal call after a failure, or repeats its first turn after a rollback."""
    thinks_s: float = 0
    """How long it takes to ask again."""


class Crash(NamedTuple):
    """The process dies at a time, or before one of its requests. The next one starts `down_s` later."""

    after_s: float | None
    before_request: int | None
    down_s: float


class Plan:
    """In a calm plan nothing fails, so every call must succeed."""

    def __init__(self, seed, *, has_operator=False, hardships=None):
        self._chance = chance = random.Random(seed)
        self.seed = seed
        self._focus = chance.choice([None, "shared key", "duplicate", "nested", "crash"])
        self.is_calm = chance.random() < {None: 0.1, "duplicate": 0.3}.get(self._focus, 0)
        self.fault_rate = 0 if self.is_calm else chance.choice([0.15, 0.4, 0.7])
        self.tools = [self._options() for _ in range(3)]
        if seed % 2 == 0:
            self.tools[0] = COMBINATIONS[seed // 2 % len(COMBINATIONS)]
        self.jobs = []
        self.conversations = {
            name: [self._turn(number) for number in range(turns)]
            for name, turns in zip("abc", chance.choice(_TURNS[self._focus]), strict=False)
        }
        self.crashes = [
            [self._crash() for _ in range(0 if self.is_calm else chance.choice([0, 0, 1, 2]))] for _ in "12"
        ]
        self.stores_each_outcome = chance.random() < 0.5
        """Otherwise a history gets the outcomes at the end of a turn, and gives `is_known` to `fence.missed`."""
        self.is_parallel = chance.random() < 0.3
        self.is_impatient = chance.random() < 0.5
        """Whether the model also asks again if the fence's message forbids it."""
        self._sharpen()
        self.slots = chance.choice([1, 2, None])
        self.max_attempts = chance.choice([None, None, None, 1, 2])
        self.reads_back = not self.is_calm and chance.random() < 0.2
        """Whether a tool without a declared refusal may get a 404 after its write."""
        self.returns_errors = seed % 7 in (2, 3)
        """Whether tools, undos and lookups catch the backend's errors and return them. Lookups can then fail too."""
        self.allows_resend = seed % 5 == 2
        """For each finishing tool."""
        self.has_operator = has_operator and not self.is_calm
        if self.has_operator:
            self._crowd()
        self.hardships = draw_hardships(seed) if hardships is None else set(hardships)
        self.hangs_until_s = 0
        """Most requests before this time are answered only after their undos."""
        self.undoes_by_job = False
        """Whether an undo without `before` deletes by the call's arguments, and so hits the effect of an equal call."""
        if self.hardships and not self.is_calm and chance.random() < 0.7:
            self._follow_undos_closely()
        if OUTAGE in self.hardships and not self.is_calm:
            for name, pause_s in (("p", 0), ("q", 20)):  # their undos are escalated one after the other
                step = Turn("step", pause_s, chance.randrange(2), [self._job(0)])
                self.conversations[name] = [step, Turn("rollback", 0, step.replica)]

    def _follow_undos_closely(self):
        """Let equal calls come just after an undo."""
        chance = self._chance
        self.undoes_by_job = True
        self.is_impatient = True
        first = self.conversations["a"][0]
        first.kind = "step"
        first.duplicate_after_s = None
        first.asks_again = True
        if SMALL_CACHES in self.hardships and not self.tools[0].key:
            self.tools[0] = self.tools[0]._replace(in_doubt="undo", undo=True, resource=None)
            self.hangs_until_s = first.pause_s + 1
            self.is_parallel = True
            first.jobs = list(dict.fromkeys([*first.jobs, self._job(0), self._job(0)]))
            first.thinks_s = 15
            self.slots = None
        else:
            self.conversations["a"][1:] = [
                Turn("rollback", chance.choice([0, 1]), chance.randrange(2), asks_again=True)
            ]

    def _crowd(self):
        """Add a burst of calls on one replica, so that attempts and undos queue."""
        self.slots = self.slots or 1
        for name in "xyz":
            turns = [Turn("step", self._chance.choice([0, 1, 4]), 0, [self._job(0)]), Turn("rollback", 2, 0)]
            self.conversations[name] = turns[: self._chance.choice([1, 2])]

    def _options(self):
        likely = {"undo": True} | _LIKELY_OPTIONS.get(self._focus, {})
        chosen = {name: value for name, value in likely.items() if self._chance.random() < 0.7}
        return self._chance.choice(COMBINATIONS)._replace(**chosen)

    def _sharpen(self):
        """Change the drawn turns and crashes towards the focus."""
        chance = self._chance
        first, *later = self.conversations["a"]
        if self._focus in ("shared key", "nested") and later and chance.random() < 0.8:
            self.conversations["a"][1] = Turn("rollback", chance.choice([0, 2, 60]), chance.randrange(2))
        if self._focus == "shared key" and self.tools[0].key:
            kind = chance.choice(["step", "transaction"])
            pause_s = first.pause_s + chance.choice([0, 0.3, 0.3, 5])
            keyed_jobs = [job for job in first.jobs if self.tools[self.jobs[job].tool].key]  # others would run twice
            self.conversations["b"][0] = Turn(kind, pause_s, 1 - first.replica, keyed_jobs)
        if self._focus == "duplicate":
            first.kind = "step"
            first.duplicate_after_s = chance.choice([0, 0.3] if self.is_calm else [0.3, 2, 5, 5])
        if self._focus == "crash":
            self.crashes[first.replica].insert(0, Crash(None, chance.randrange(3, 16), chance.choice([0.5, 4, 40])))

    def _job(self, tool):
        chance = self._chance
        earlier = [number for number, job in enumerate(self.jobs) if job.tool == tool]
        if self.tools[tool].key and earlier and chance.random() < 0.7:
            return chance.choice(earlier)
        has_inner = chance.random() < 0.12 or (self._focus == "nested" and tool == 0)
        inner = self._job(tool + 1) if has_inner and tool < 2 and not self.is_calm else None
        self.jobs.append(Job(tool, chance.choice([0, 0, 0, 0, 1]), inner, chance.random() < 0.3))
        return len(self.jobs) - 1

    def _turn(self, number):
        chance = self._chance
        kinds = ["step"] * 4 + ["transaction"] * 2
        if not self.is_calm:
            kinds += ["failing transaction"] + ["rollback", "rollback", "rollback", "undo"] * bool(number)
        pause_s = chance.choice([0, 0.3, 2, 5, 20, 60] if number else [0, 0, 0.3, 2, 5])
        turn = Turn(chance.choice(kinds), pause_s, chance.randrange(2))
        if turn.kind in ("rollback", "undo"):
            return turn
        drawn = [
            self._job(chance.choice([0, 0, 0, 1, 2]) if self.jobs else 0) for _ in range(chance.choice([1, 1, 1, 1, 2]))
        ]
        turn.jobs = list(dict.fromkeys(drawn))
        turn.is_redelivered = chance.random() < 0.6
        turn.asks_again = turn.kind == "step" and chance.random() < 0.4
        if chance.random() < 0.25:
            turn.duplicate_after_s = chance.choice([0, 0.3, 2, 5])
        if not self.is_calm and chance.random() < 0.2:
            turn.cancel_after_s = chance.choice([0.05, 1, 10]) * chance.random()
            turn.on_cancel = chance.choice(["leave", "undo"])
        return turn

    def _crash(self):
        chance = self._chance
        down_s = chance.choice([0.5, 4, 40])
        if chance.random() < 0.5:
            return Crash(chance.choice([2, 8, 30]) * chance.random(), None, down_s)
        return Crash(None, chance.randrange(chance.choice([12, 60])), down_s)

    def __str__(self):
        lines = [f"hardships: {sorted(self.hardships)}"]
        lines += [f"tool{number}: {options}" for number, options in enumerate(self.tools)]
        lines += [f"job {number}: {job}" for number, job in enumerate(self.jobs)]
        lines += [f"{name}: {turn}" for name, turns in self.conversations.items() for turn in turns]
        return "\n".join(lines)
