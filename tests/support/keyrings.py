"""A keyring in memory that can be down, and connections that use it without threads."""

import sqlite3
from contextlib import asynccontextmanager

from epochfence.clients.encryption.connection import encrypting
from epochfence.clients.encryption.keyring import Keyring
from epochfence.errors import KeyringError


class MemoryKeyring(Keyring):
    def __init__(self, wrapper=None):
        super().__init__("in memory", wrapper)
        self.is_down = False
        self.request_count = 0
        self.database = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)

    def __del__(self):
        self.database.close()

    def _execute(self, statement, **values):
        self.request_count += 1
        if self.is_down:
            raise KeyringError("the keyring is down")
        try:
            return self.database.execute(statement, values).fetchall()
        except sqlite3.IntegrityError:
            return []
        except sqlite3.OperationalError:
            raise self.build_absent_error() from None

    def copy(self):
        backup = MemoryKeyring(self.wrapper)
        self.database.backup(backup.database)
        return backup


async def _run_at_once(function):
    return function()


@asynccontextmanager
async def with_keyring(opening, keyring):
    """`opening` is a context manager such as `cluster.connect()`."""
    async with opening as log, encrypting(log, keyring, _run_at_once) as connection:
        yield connection


def list_stored_bytes(cluster):
    """The key and the value of every record of a `MemoryCluster`."""
    topics = [*cluster.facts.input_topics, cluster.facts.decisions_topic]
    histories = map(cluster.partition, cluster.partitions)
    records = (record for log in histories for topic in topics for record in log.read(topic, *log.bounds(topic)))
    return [part for record in records for part in (record.key, record.value) if part]
