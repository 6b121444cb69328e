"""A server with countable effects behind the proxy in virtual time."""

import functools

from epochfence.testing import MemoryCluster, run
from tests.support.mcp_peers.in_virtual_time import held
from tests.support.mcp_peers.journal_server import NO_CONFIG, ImpatientClient, JournalServer

SLOW = {"value": "a", "after_s": 5}


class World:
    def __init__(self, folder):
        self.folder, self.journal, self.cluster = folder, [], MemoryCluster()

    def held(self, tools=NO_CONFIG):
        return held(self.folder, tools, self.cluster, lambda: JournalServer(self.journal))

    def client(self, fence, habit="answers", account=None):
        self.server = JournalServer(self.journal, habit)
        return ImpatientClient(fence, self.server, account)

    @property
    def open_calls(self):
        return [record.status for record in self.cluster.records() if not record.closed]


def scene(play):
    return functools.wraps(play)(lambda **given: run(play(**given)))
