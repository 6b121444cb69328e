"""The connection diagnostics probe the addresses that `bootstrap.servers` names."""

import pytest

from epochfence.errors import UsageError
from epochfence.log.kafka.first_connection import _parse_bootstrap_servers
from epochfence.settings import load_settings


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


@pytest.mark.parametrize(
    "address",
    ["postgresql://app:hunter2@db/shop", "mysql+pymysql://db/shop?password=hunter2", "a:1,SASL_SSL://me:hunter2@b:2"],
)
def test_a_url_of_something_else_is_refused_without_its_password(address):
    with pytest.raises(UsageError, match=r"It is on Kafka|takes no user") as raised:
        load_settings(bootstrap_servers=address)
    assert "hunter2" not in str(raised.value)


def test_a_listeners_protocol_is_accepted():
    assert load_settings(bootstrap_servers="SASL_SSL://a:1,ssl://b:2").bootstrap_servers == "SASL_SSL://a:1,ssl://b:2"
