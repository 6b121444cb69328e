"""Processes that append to shared ledgers during a seeded run, and the judge of what they were told."""

import asyncio

from epochfence.clients.ledgers import Ledgers
from epochfence.errors import ClusterError
from tests.support.seeded.chance import Chance
from tests.support.seeded.cluster import SeededCluster

NAMES = ("a", "b", "c")
_ENTRIES = 6


class LedgerWriters:
    """Each scribe enters its own bodies, each once: after a crash or a lost answer it reads the ledger first."""

    def __init__(self, chance: Chance, cluster: SeededCluster, names: list[str]) -> None:
        self._chance, self._cluster = chance, cluster
        self._left = {
            name: [(chance.dice.choice(NAMES), f"{name}/{i}".encode()) for i in range(_ENTRIES)] for name in names
        }
        self._wanted = sorted(one for left in self._left.values() for one in left)
        self._seen: set[tuple[str, int, bytes]] = set()

    @property
    def at_work(self) -> bool:
        return any(self._left.values())

    async def run(self, scribe: str) -> None:
        """One life of a scribe."""
        async with self._cluster.connect() as connection:
            ledgers, left = Ledgers(connection, scribe), self._left[scribe]
            while left:
                await asyncio.sleep(self._chance.dice.uniform(0, 2))
                try:
                    if await self._enter(ledgers, *left[0]):
                        del left[0]
                except ClusterError:
                    self._chance.counts["a ledger does not answer"] += 1
            await asyncio.Event().wait()

    async def _enter(self, ledgers: Ledgers, name: str, body: bytes) -> bool:
        head = await ledgers.head(name)
        entries = await ledgers.entries(head)
        self._seen |= {(name, entry.number, entry.body) for entry in entries}
        if any(entry.body == body for entry in entries):
            self._chance.counts["an entry without an answer is found"] += 1
            return True
        head = await ledgers.append(name, body, expect=head.count)
        if head.accepted:
            self._seen.add((name, head.count, body))
        self._chance.counts["an append loses"] += not head.accepted
        return head.accepted

    async def judge(self) -> None:
        """Each body is in its ledger once, and at the place where any scribe has seen it."""
        async with self._cluster.connect() as connection:
            ledgers = Ledgers(connection, "judge")
            found = {
                (name, entry.number, entry.body)
                for name in NAMES
                for entry in await ledgers.entries(await ledgers.head(name))
            }
        if sorted((name, body) for name, _, body in found) != self._wanted:
            self._chance.problem(f"the ledgers hold {sorted(found)}, and not {self._wanted}")
        if self._seen - found:
            self._chance.problem(f"scribes have seen entries that the ledgers lack: {sorted(self._seen - found)}")
