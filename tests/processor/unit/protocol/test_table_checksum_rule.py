"""The rule by which a table counts as complete.

tests/processor/unit/engine/test_table_checksum.py applies it to damaged logs.
"""

import pytest

from epochfence.protocol.table_checksum import Completeness, TableChecksum, describe_difference, judge_table
from tests.support.logs.builders import Log, call

WRITTEN = TableChecksum(row_count=2, seq_sum=7)


@pytest.mark.parametrize(
    ("found", "reason"),
    [
        pytest.param(TableChecksum(1, 3), "written for 2 rows, and it has 1", id="a row is missing"),
        pytest.param(TableChecksum(2, 6), "its rows are not those", id="a row is outdated"),
    ],
)
def test_a_table_that_differs_from_its_checksum_is_incomplete(found, reason):
    assert judge_table(found, WRITTEN) is Completeness.INCOMPLETE
    assert reason in describe_difference(found, WRITTEN)


def test_only_a_written_checksum_proves_a_table_complete():
    assert judge_table(WRITTEN, WRITTEN) is Completeness.COMPLETE
    assert judge_table(WRITTEN, None) is Completeness.UNKNOWN


@pytest.mark.parametrize(("restored", "expected"), [(WRITTEN, TableChecksum(3, 8)), (None, None)])
def test_a_partition_continues_its_restored_checksum_or_keeps_none(restored, expected):
    log = Log()
    log.partition.set_checksum(restored)
    log.say(call())
    assert log.partition.checksum == expected
