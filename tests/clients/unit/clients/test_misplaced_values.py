"""A value that belongs somewhere else is explained, and the explanations leave introspection intact."""

import asyncio
import inspect
from unittest.mock import Mock

import pytest
from confluent_kafka import KafkaException, Producer
from confluent_kafka.serialization import SerializationContext, SerializationError

from epochfence.clients import Decisions, NoEffect, NotCompensated, blocking, confluent, function_runner
from epochfence.protocol.decisions import Dispatch

DISPATCH = Mock(spec=Dispatch)


def test_read_is_a_generator_function():
    assert inspect.isasyncgenfunction(Decisions.read)
    assert inspect.isgeneratorfunction(blocking.Decisions.read)


@pytest.mark.parametrize("value", [{"epoch": DISPATCH}, DISPATCH, "7", [{}]])
def test_the_serializer_refuses_what_is_no_event(value):
    with pytest.raises(SerializationError):
        confluent.EventSerializer()(value, SerializationContext("results", "value"))


def test_the_deserializer_explains_another_topic():
    with pytest.raises(SerializationError, match="decisions"):
        confluent.RecordDeserializer()(b"{}", SerializationContext("orders", "value"))


def test_a_partitioner_is_no_property():
    with pytest.raises(KafkaException, match="partition="):
        Producer({"partitioner": object.__new__(confluent.Partitioner)})


@pytest.mark.parametrize(("value", "advised"), [(NoEffect(), True), (NotCompensated(), True), (object(), False)])
def test_a_returned_exception_is_explained_only_to_the_developer(value, advised, monkeypatch):
    monkeypatch.setattr(function_runner, "log", log := Mock())
    error = asyncio.run(function_runner.run_and_capture(lambda _: value, None)).error
    reason = function_runner.warn_unknown_outcome("a tool", "ship", "7", error)
    assert ("raise" in log.warning.call_args.kwargs.get("what_to_do", "")) == advised
    assert "raise" not in f"{reason} {error}"
