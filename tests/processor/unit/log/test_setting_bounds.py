"""librdkafka compares its options with each other, so it must see every config at the bounds of each setting."""

import inspect
import socket
from itertools import product

import pytest
from confluent_kafka import Consumer, Producer

from epochfence.log.kafka import options
from epochfence.settings import Settings, load_settings

BUILDERS = {name: build for name, build in vars(options).items() if name.endswith("_config") and name[0] != "_"}
ARGUMENTS = {
    "slot": ["main"],
    "group": ["g"],
    "group_id": ["g"],
    "stable": [True],
    "batch_bytes": [1_000, 1_000_000],
    "transactional_id": ["", "id"],
    "topic_limit_bytes": [None],
}
BOUNDS = {
    name: [getattr(limit, side) for limit in field.metadata for side in ("ge", "le") if hasattr(limit, side)]
    for name, field in Settings.model_fields.items()
} | {"standby": [True]}


@pytest.fixture(scope="module")
def bootstrap():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{unused.getsockname()[1]}"


def build_all(build, bootstrap, **settings):
    names = list(inspect.signature(build).parameters)[2:]
    every_call = product(*(ARGUMENTS[name] for name in names))
    return [build(load_settings(**settings), bootstrap, **dict(zip(names, one, strict=True))) for one in every_call]


def assert_accepted(config):
    client = options.open_client(Consumer if "group.id" in config else Producer, config)
    if "group.id" in config:
        client.close()


@pytest.mark.parametrize("build", BUILDERS.values(), ids=BUILDERS)
def test_librdkafka_accepts_every_combination_of_bounds(build, bootstrap):
    usual = build_all(build, bootstrap)
    felt = {
        name: values
        for name, values in BOUNDS.items()
        if any(build_all(build, bootstrap, **{name: value}) != usual for value in values)
    }
    for values in product(*([*values, Settings.model_fields[name].default] for name, values in felt.items())):
        for config in build_all(build, bootstrap, **dict(zip(felt, values, strict=True))):
            assert_accepted(config)


@pytest.mark.parametrize("name", ["socket.timeout.ms", "message.timeout.ms", "delivery.timeout.ms"])
def test_the_publisher_accepts_a_timeout_that_its_transactions_do_not_allow(name, bootstrap):
    for config in build_all(options.publisher_config, bootstrap, kafka={name: "60000"}):
        assert_accepted(config)


@pytest.mark.parametrize("name", ["compression.type", "compression.codec"])
def test_the_publisher_uses_gzip_unless_the_user_has_chosen_a_codec(name, bootstrap):
    def codecs(**kafka):
        config = options.publisher_config(load_settings(kafka=kafka), bootstrap, 1_000, "")
        return [value for key, value in config.items() if key.startswith("compression.")]

    assert (codecs()[0], codecs(**{name: "zstd"})[-1]) == ("gzip", "zstd")
