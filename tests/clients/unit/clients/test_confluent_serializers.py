"""The serializer and the deserializer for plain confluent-kafka."""

import pytest
from confluent_kafka.serialization import MessageField, SerializationContext, SerializationError

from epochfence.clients.confluent import EventSerializer, RecordDeserializer
from tests.support.logs.builders import call, compensation, result, timeout

CALL = {"call_id": "7", "tool": "ship", "timeout_ms": 5}


def to(topic):
    return SerializationContext(f"shop.{topic}", MessageField.VALUE)


@pytest.mark.parametrize(
    ("topic", "event"),
    [("tool-calls", call()), ("timeouts", timeout(1)), ("results", result(1)), ("compensations", compensation(2))],
)
def test_an_event_comes_back(topic, event):
    assert RecordDeserializer()(EventSerializer()(event, to(topic)), to(topic)) == event


@pytest.mark.parametrize(("given", "stored"), [(b"\xff", b"\xff"), ("é", "é".encode()), ({"b": 1.5}, b'{"b":1.5}')])
def test_a_dict_gets_safe_defaults(given, stored):
    value = EventSerializer("shop")(CALL | {"arguments": given}, to("tool-calls"))
    event = RecordDeserializer()(value, to("tool-calls"))
    assert (event.arguments, event.orphans, event.source, event.occurred_at_ms > 0) == (stored, "COMPENSATE", "shop", 1)


@pytest.mark.parametrize(
    ("value", "topic", "why"),
    [
        (CALL | {"timeout_ms": 0}, "tool-calls", "timeout_ms is 0"),
        (CALL | {"argument": ""}, "tool-calls", "did you mean arguments"),
        (CALL | {"arguments": {1}}, "tool-calls", "set"),
        ({"call_id": "7", "epoch": 1, "outcome": "FAILURE"}, "results", "incarnation is missing"),
        (result(1), "compensations", "belongs in results"),
        (CALL, "decisions", "not an event topic"),
        (None, "results", "not NoneType"),
    ],
)
def test_a_mistake_is_named(value, topic, why):
    with pytest.raises(SerializationError, match=why):
        EventSerializer()(value, to(topic))


def test_other_bytes_are_refused():
    with pytest.raises(SerializationError, match="not a record of decisions"):
        RecordDeserializer()(b"{}", to("decisions"))
