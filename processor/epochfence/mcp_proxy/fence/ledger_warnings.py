"""Logs the malformed entries that the proxy skips in its ledgers (append-only lists in the event log)."""

from dataclasses import replace

from epochfence.logger import Logger
from epochfence.protocol.conventions.json_mapping import Fields
from epochfence.protocol.conventions.ledgers import EntryType, Ledger

log = Logger()


def with_warnings(ledger: Ledger[EntryType]) -> Ledger[EntryType]:
    """Return a copy of the ledger that logs each entry that it cannot parse."""

    def parse(fields: Fields) -> EntryType:
        entry = ledger.parse(fields)
        if entry is None:
            # Log only the kind: the rest of the ledger's name may derive from a tool's arguments.
            log.warning("skipped a malformed ledger entry", kind=ledger.name.partition("/")[0])
            raise ValueError  # makes `Ledger.parse` skip it
        return entry

    return replace(ledger, _from_fields=parse)
