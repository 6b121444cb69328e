"""Access any ledger by its stored name, with its entries as plain dicts."""

from epochfence.calls.ledgers import Ledger


def raw_ledger(call_log, name):
    return call_log.ledger(Ledger(name, dict))


async def read_raw_entries(call_log, name):
    ledger = raw_ledger(call_log, name)
    return [record.entry for record in await ledger.read_records(await ledger.fetch_head())]
