"""The file of `resolve --ids`, as jq, SQL clients and spreadsheets write it."""

import pytest

from epochfence.cli.resolve import read_ids


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    ("line", "call_id"),
    [
        (" order 1\t", "order 1"),
        ('"order 1"', "order 1"),
        ("'order 1'", "order 1"),
        (r'"caf\u00e9 \"1\""', 'café "1"'),
        ('"seat ""a"", 1"', 'seat "a", 1'),
        ("order 1,not refunded", "order 1,not refunded"),
        ('"order 1","not refunded"', '"order 1","not refunded"'),
    ],
)
def test_a_line_is_one_id_with_or_without_quotes(tmp_path, encoding, line, call_id):
    path = tmp_path / "ids.txt"
    path.write_text(f"{line}\r\n\r\n{line}", encoding=encoding)
    assert read_ids(path) == (call_id,)
