"""The broker's options: the same for the process and for the container, and nobody else can reach it."""

import pwd
import re
from pathlib import Path

import pytest

from epochfence.broker import default_directory, pinned_image
from epochfence.broker.configuration import (
    build_container_environment,
    build_secure_server_properties,
    build_server_properties,
    format_properties,
)
from epochfence.broker.java import read_pom
from epochfence.errors import UsageError


def test_the_process_and_the_container_have_the_same_options() -> None:
    lines = build_server_properties(9092, 29093, Path("/data")).splitlines()
    process = {f"KAFKA_{key.upper().replace('.', '_')}": value for key, _, value in (x.partition("=") for x in lines)}
    container = build_container_environment(9092)
    assert process.pop("KAFKA_LOG_DIRS") == "/data"
    assert container.pop("KAFKA_HEAP_OPTS") == "-Xms128m -Xmx512m"
    # Inside a container "every interface" is only the container's own; publishing binds it to the loopback.
    assert container.pop("KAFKA_LISTENERS") == process.pop("KAFKA_LISTENERS").replace("127.0.0.1:9092", "0.0.0.0:9092")
    assert container == process


def test_a_properties_file_is_latin_1_with_escapes() -> None:
    assert format_properties({"a": "b\\c ${d}", "e": " é🔒\n"}) == "a=b\\u005cc ${d}\ne= \\u00e9\\ud83d\\udd12\\u000a\n"


def test_the_process_listens_on_the_loopback_only() -> None:
    listeners = re.search(r"^listeners=(.*)$", build_server_properties(1, 2, Path("/data")), re.MULTILINE)
    assert listeners is not None
    assert re.findall(r"//([^:,]*):", listeners.group(1)) == ["127.0.0.1", "127.0.0.1"]


def test_the_image_and_the_jars_are_of_one_version(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("EPOCHFENCE_KAFKA_IMAGE", raising=False)
    version = re.search(rb"<kafka.version>(.*)</kafka.version>", read_pom())
    assert version is not None
    assert pinned_image() == f"apache/kafka:{version.group(1).decode()}"


@pytest.mark.parametrize(
    ("variables", "directory"),
    [
        ({"EPOCHFENCE_BROKER_DIR": "/a", "XDG_DATA_HOME": "/b"}, "/a"),
        ({"XDG_DATA_HOME": "/b"}, "/b/epochfence/broker"),
        ({"HOME": "/c"}, "/c/.local/share/epochfence/broker"),
    ],
)
def test_where_the_broker_lives(variables: dict[str, str], directory: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("EPOCHFENCE_BROKER_DIR", "XDG_DATA_HOME"):
        monkeypatch.delenv(name, raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert default_directory() == Path(directory)


def test_a_user_without_a_home_is_told_so(monkeypatch: pytest.MonkeyPatch) -> None:
    """As in a container that runs under any user id."""
    for name in ("EPOCHFENCE_BROKER_DIR", "XDG_DATA_HOME", "HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(pwd, "getpwuid", {}.__getitem__)
    with pytest.raises(UsageError, match="set HOME"):
        default_directory()


def test_the_secure_broker_listens_on_the_loopback_only_and_lets_nobody_in_without_a_password_or_its_own_key() -> None:
    text = build_secure_server_properties(1, 2, 3, Path("/data"), {"ssl.keystore.password": "secret"})
    options = dict(line.split("=", 1) for line in text.splitlines())
    assert re.findall(r"//([^:,]*):", options["listeners"]) == ["127.0.0.1"] * 3
    protocols = dict(pair.split(":") for pair in options["listener.security.protocol.map"].split(","))
    assert protocols == {"CLIENTS": "SASL_SSL", "INTERNAL": "SSL", "CONTROLLER": "SSL"}
    assert options["ssl.client.auth"] == "required"
    assert options["allow.everyone.if.no.acl.found"] == "false"
