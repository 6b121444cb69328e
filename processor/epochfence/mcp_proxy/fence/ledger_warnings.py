"""Makes `CallLog` warn about unreadable entries in the proxy's ledgers (append-only lists in the event log)."""

from dataclasses import replace

from epochfence.calls.ledgers import EntryType, Ledger
from epochfence.calls.ledgers.json_mapping import Fields


def warn_on_malformed_entries(ledger: Ledger[EntryType]) -> Ledger[EntryType]:
    """Return a copy of the ledger in which an entry with a missing key also counts as malformed."""

    def parse(fields: Fields) -> EntryType:
        entry = ledger.parse(fields)
        if entry is None:
            raise ValueError  # makes `Ledger.parse` skip it
        return entry

    return replace(ledger, _from_fields=parse)
