"""The connection diagnostics probe the addresses that `bootstrap.servers` names."""

import pytest

from epochfence.log.kafka.first_connection import _parse_bootstrap_servers


@pytest.mark.parametrize(
    ("servers", "expected"),
    [
        ("a:1, SSL://b,", [("a", 1), ("b", 9092)]),
        ("[::1]:9093", [("::1", 9093)]),
        ("[::1]", [("::1", 9092)]),
    ],
)
def test_each_entry_gives_a_host_and_a_port(servers: str, expected: list[tuple[str, int]]) -> None:
    assert list(_parse_bootstrap_servers({"bootstrap.servers": servers})) == expected
