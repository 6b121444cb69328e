"""A backend that knows nothing of fences. Only a request with a key is deduplicated."""

import asyncio
from itertools import count

from tests.support.replicas.machines import outside

TIMEOUT_S, SETTLE_S = 3, 5
_LANDS_AFTER_S = {"quick": 0, "busy": 2, "slow": TIMEOUT_S + 2, "lost": TIMEOUT_S + 2}
_LANDS_AFTER_S["straggler"] = TIMEOUT_S + SETTLE_S - 0.2


class SoldOutError(Exception):
    pass


class Shop:
    """Each effect has a number. `moods` says how the first writes of an item go, and later ones are quick.

    - `busy`: the write takes two seconds
    - `slow`: the write lands and is answered after the deadline
    - `lost`: the request fails at once, and lands after the deadline
    - `straggler`: the same, but it lands at the last moment of timeout + settle
    - `refused`: nothing is written
    - `closed`: every write of the first hour is refused
    """

    def __init__(self, moods, undo_s=0):
        self._undo_s = undo_s
        self.items_of_calls = {}
        self._moods = {item: list(some) for item, some in moods.items()}
        self._numbers = count(1)
        self._numbers_by_key = {}
        self._last_numbers = {}
        self.rows = {}
        """The name of a row -> its (item, number) pairs."""
        self.story = []

    @property
    def effects(self):
        return {effect for row in self.rows.values() for effect in row}

    def has(self, call_id):
        return any(item == self.items_of_calls.get(call_id) for item, _ in self.effects)

    def note(self, what):
        self.story.append(f"{asyncio.get_running_loop().time():.3f} shop: {what}")

    async def add(self, row, item, key=None):
        mood = (self._moods.get(item) or ["quick"]).pop(0)
        if mood == "closed":
            if asyncio.get_running_loop().time() < 3_600:
                self._moods[item].insert(0, mood)
                raise SoldOutError
            mood = "quick"
        if mood == "refused":
            raise SoldOutError
        landing = outside(self._land(row, item, key, _LANDS_AFTER_S[mood]))
        if mood in ("lost", "straggler"):
            raise ConnectionError
        return await landing

    async def _land(self, row, item, key, after_s):
        await asyncio.sleep(after_s)
        if key is not None and (item, self._numbers_by_key.get(key)) in self.effects:
            return self._numbers_by_key[key]
        number = self._numbers_by_key[key] = self._last_numbers[item] = next(self._numbers)
        self.rows[row] = [*self.rows.get(row, []), (item, number)]
        self.note(f"{row} = {self.rows[row]}")
        return number

    def _find_number(self, row, item, occurrence):
        """An item that the row still has keeps its number. Any other gets the last one that it had."""
        numbers = [number for name, number in self.rows.get(row, []) if name == item]
        return numbers[occurrence] if occurrence < len(numbers) else self._last_numbers[item]

    async def read(self, row):
        """Without the numbers, so that a call's arguments explain its late write, and its undo may remove that."""
        return [item for item, _ in self.rows.get(row, [])]

    async def write(self, row, items):
        if self._undo_s:
            await asyncio.sleep(self._undo_s)
        self.rows[row] = [
            (item, self._find_number(row, item, items[:place].count(item))) for place, item in enumerate(items)
        ]
        self.note(f"{row} = {self.rows[row]}, by an undo")
