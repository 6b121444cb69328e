"""Mistakes with the clients that would otherwise be silent, or fail without a fix."""

import pytest

from epochfence import clients
from epochfence.clients import confluent
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster, run


@pytest.mark.parametrize(
    ("mistake", "error_class", "fix"),
    [
        (lambda _: clients.FileJournal("no-such-directory/a"), UsageError, "in a directory that exists"),
        (
            lambda _: confluent.EventSerializer("a")({"type": "result", "call_id": "a"}),
            Exception,
            "incarnation is missing",
        ),
    ],
)
def test_the_error_names_the_fix(mistake, error_class, fix):
    async def main():
        async with MemoryCluster().connect() as connection:
            await mistake(connection)

    with pytest.raises(error_class, match=fix):
        run(main())
