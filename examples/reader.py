"""A read-only view of all calls in PostgreSQL: each committed decision is applied exactly once.

It shows the state in the protocol. An undone call is COMMITTED too, so count effects from `epochfence publish`.

    DATABASE_URL=postgresql+psycopg://user@host/database python examples/reader.py

The position lives in the same database and moves in the same transaction, so it may be killed at any line, and several
may run at once (`shared=True`). Ends at Ctrl-C. With `--once` it applies what is there and ends.
"""

import asyncio
import os
import sys

from sqlalchemy import BigInteger, Boolean, Column, Connection, MetaData, String, Table, create_engine
from sqlalchemy.dialects.postgresql import insert

from epochfence.clients import DecisionFilter, Decisions, connect
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.vocabulary import Verdict

metadata = MetaData()
calls = Table(
    "calls",
    metadata,
    Column("call_id", String, primary_key=True),
    Column("incarnation", BigInteger, primary_key=True),  # an expired call_id can open another call
    Column("status", String, nullable=False),
    Column("live_epoch", BigInteger, nullable=False),
    Column("unsettled", Boolean, nullable=False),
    Column("decisions", BigInteger, nullable=False),
)
CHANGES = DecisionFilter(verdicts=set(Verdict) - {Verdict.REJECT})


def write(connection: Connection, found: CommittedDecision) -> None:
    """How the call stands after this decision. Counting would go wrong if one were applied twice."""
    decision = found.decision
    row = {
        "status": str(decision.status),
        "live_epoch": decision.live_epoch,
        "unsettled": decision.unsettled,
    }
    incarnation = -1 if decision.incarnation is None else decision.incarnation  # cancelled before it opened
    upsert = insert(calls).values(call_id=decision.call_id, incarnation=incarnation, decisions=1, **row)
    connection.execute(
        upsert.on_conflict_do_update(constraint=calls.primary_key, set_={**row, "decisions": calls.c.decisions + 1})
    )


async def main(follow: bool) -> None:
    """Apply what comes."""
    engine = create_engine(os.environ["DATABASE_URL"])
    metadata.create_all(engine)
    async with connect() as connection:
        await Decisions(connection, CHANGES).apply(engine, write, view="calls", follow=follow)


if __name__ == "__main__":
    asyncio.run(main(follow="--once" not in sys.argv))
