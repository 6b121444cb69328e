"""The queue of searches in the file of a log."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

from epochfence.clients.connections.file_searches import SearchQueue
from epochfence.errors import LogError


class File:
    def __init__(self):
        self.openings = self.readers = self.most_readers = 0

    async def look(self, ask):
        self.openings, self.readers = self.openings + 1, self.readers + 1
        self.most_readers = max(self.most_readers, self.readers)
        await asyncio.sleep(0)
        self.readers -= 1
        return ask(SimpleNamespace(path=Path("log")))


def test_many_searches_share_one_reader_and_few_openings():
    async def main():
        searches = SearchQueue(file.look)
        return await asyncio.gather(*(searches.submit((0, "decisions", -n), lambda _, n=n: n) for n in range(640)))

    file = File()
    assert (asyncio.run(main()), file.most_readers, file.openings) == (list(range(640)), 1, 10)


def test_a_search_without_a_caller_does_not_run_and_an_error_reaches_only_its_caller():
    def damaged(_):
        raise LogError("damaged")

    async def main():
        searches = SearchQueue(File().look)
        tasks = [asyncio.create_task(searches.submit((0, "", 0), ask)) for ask in (ran.append, damaged, lambda _: 7)]
        await asyncio.sleep(0)
        tasks[0].cancel()
        return await asyncio.gather(*tasks, return_exceptions=True)

    ran = []
    assert ([type(end) for end in asyncio.run(main())], ran) == ([asyncio.CancelledError, LogError, int], [])
