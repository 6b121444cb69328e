"""What a seed draws: the chats, the tasks, the crashes, and how often the backend fails."""

import random
from itertools import count
from pprint import pformat
from typing import NamedTuple

from tests.support.black_box.plan import Crash


class Order(NamedTuple):
    """One request of a tool. Payments and mails come from few keys, and all other orders are unique."""

    tool: str
    arguments: dict


class Turn(NamedTuple):
    id: str
    orders: list[Order]
    replica: int
    pause_s: float
    thinks_s: float
    """The model's time for each reply."""
    fate: str
    """`plain`, `stopped` and sent again, `submitted twice`, `removed` while it runs, or `removed later`."""
    fate_after_s: float
    is_page_edited: bool
    """Whether a person edits the chat's page after the turn, and before a later removal."""


class Task(NamedTuple):
    id: str
    order: Order
    replica: int
    pause_s: float
    retry_delay_s: float


class Plan:
    """In a calm plan no request fails and no replica crashes."""

    def __init__(self, seed):
        self.seed = seed
        self._chance = chance = random.Random(f"defaults {seed}")
        self._marks = count(1)
        self.is_calm = chance.random() < 0.3
        self.fault_rate = 0 if self.is_calm else chance.choice([0.1, 0.3, 0.6])
        self.chats = {chat: [self._turn(chat, number) for number in range(chance.randint(1, 4))] for chat in "ab"}
        self.tasks = [self._task(number) for number in range(chance.randrange(4))]
        self.crashes = [[self._crash() for _ in range(0 if self.is_calm else chance.randrange(3))] for _ in range(2)]

    def __str__(self):
        return pformat({name: value for name, value in vars(self).items() if name[0] != "_"}, width=160)

    def _order(self, tool, page):
        chance = self._chance
        arguments = {
            "pay": {"invoice": chance.randrange(2), "cents": chance.choice([1200, 1200, 9900])},
            "send_receipt": {"order": 7, "number": chance.randrange(2), "text": chance.choice(["hi", "hi", "hello"])},
            "open_ticket": {"title": f"ticket {next(self._marks)}"},
            "write_page": {"name": page, "text": f"text {next(self._marks)}"},
        }
        return Order(tool, arguments[tool])

    def _turn(self, chat, number):
        chance = self._chance
        tools = chance.sample(["pay", "send_receipt", "open_ticket", "write_page"], chance.randint(1, 3))
        return Turn(
            id=f"{chat}{number}",
            orders=[self._order(tool, page=chat) for tool in tools],
            replica=chance.randrange(2),
            pause_s=chance.choice([0, 1, 60]),
            thinks_s=chance.choice([0, 1, 3]),
            fate=chance.choice(["plain", "plain", "stopped", "submitted twice", "removed", "removed later"]),
            fate_after_s=chance.choice([0, 0.1, 0.5, 1.1, 2, 3.1, 5, 35]),
            is_page_edited=chance.random() < 0.4,
        )

    def _task(self, number):
        chance = self._chance
        order = self._order(chance.choice(["pay", "send_receipt", "open_ticket"]), page=None)
        return Task(f"task {number}", order, chance.randrange(2), chance.choice([0, 2, 90]), chance.choice([0, 5, 180]))

    def _crash(self):
        chance = self._chance
        down_s = chance.choice([0.5, 4, 60])
        if chance.random() < 0.5:
            return Crash(None, chance.randrange(3, 40), down_s)
        return Crash(chance.uniform(0.2, 70), None, down_s)
