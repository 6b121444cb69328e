"""Open the server's journal, and refuse a replica that would serve the same tools with another one.

Each replica reads every dispatch, and the journal lets only one of them start the tool. Two replicas with a journal
file each would both send every request. So a ledger in the log names the journal of each tool.
"""

import json
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple
from uuid import uuid4

from epochfence.clients.connections.interface import Connection
from epochfence.clients.journal.file import FileJournal
from epochfence.clients.journal.interfaces import Journal
from epochfence.clients.ledgers import Ledgers
from epochfence.errors import UsageError, extra
from epochfence.protocol.ledgers import MAX_KEEP_MS
from epochfence.text.input import expand_home
from epochfence.text.local_paths import is_url
from epochfence.wire.call_names import KEY_PREFIX


class OpenJournal(NamedTuple):
    journal: Journal
    id: str
    """Equal for all processes that share it."""


@contextmanager
def open_journal(address: str | None, config_path: Path) -> Iterator[OpenJournal]:
    """A relative path, and the default, are beside the config."""
    if address is not None and is_url(address):
        yield _open_sql_journal(address)
        return
    path = config_path.parent / expand_home(Path(address or f"{config_path.stem}.journal"))
    with FileJournal(path) as journal:
        id_link = path.with_name(f"{path.name}-id")
        with suppress(FileExistsError):
            id_link.symlink_to(uuid4().hex)  # made in one step, also if two processes start at once
        yield OpenJournal(journal, str(id_link.readlink()))


def _open_sql_journal(address: str) -> OpenJournal:
    with extra("sql", is_usage_error=True):
        from sqlalchemy import create_engine
        from sqlalchemy.exc import ArgumentError

        from epochfence.clients.journal.sql import SqlJournal
    try:
        engine = create_engine(address, pool_pre_ping=True)
    except (ArgumentError, ModuleNotFoundError, ValueError):
        raise UsageError("`journal` needs an installed driver and a URL such as postgresql+psycopg://HOST/DB") from None
    # Replicas may reach one database under several hosts and users.
    return OpenJournal(SqlJournal(engine), sha256(str(engine.url.database).encode()).hexdigest()[:32])


async def claim_tools(
    connection: Connection, runner: str, tools: Iterable[str], journal_id: str, *, force: bool
) -> None:
    """Record that this journal serves these tools. Raises UsageError if another does, unless `force` is set."""
    ledgers = Ledgers(connection, "serve")
    entry = json.dumps({"journal": journal_id}).encode()
    for tool in sorted(tools):
        name = f"{KEY_PREFIX}~journal/{runner}/{tool}"
        head = await ledgers.head(name, keep_ms=MAX_KEEP_MS)
        while not head.count or (await anext(ledgers.newest_first(head))).body != entry:
            if head.count and not force:
                raise UsageError(
                    f"the tool {tool!r} is served with another journal, so two servers would each run every call. "
                    'Give all replicas one `journal = "postgresql+psycopg://…"`. To replace a journal, stop all its '
                    "servers, wait for the longest `timeout_s`, and start one with --new-journal"
                )
            head = await ledgers.append(name, entry, expect=head.count, keep_ms=MAX_KEEP_MS)
