"""Hypothesis strategies for the data of an Avro schema, and a generated decoder for any schema."""

from collections.abc import Iterator
from typing import Any

from hypothesis import strategies as st

from epochfence.wire.compiler_read import DecoderSource
from epochfence.wire.shapes import parse_record

LONG = st.integers(-(1 << 63), (1 << 63) - 1)
LONG_EDGES = st.sampled_from([sign * (1 << bit) + step for bit in range(63) for sign in (1, -1) for step in (-1, 0, 1)])
INT = st.integers(-(1 << 31), (1 << 31) - 1)
TEXT = st.text(max_size=8) | st.text(min_size=62, max_size=66) | st.sampled_from(["", "é" * 32, "x" * 8192, "\x00"])
BODY = st.binary(max_size=8) | st.binary(min_size=62, max_size=66) | st.sampled_from([b"", bytes(8191), bytes(8192)])
Named = dict[str, Any]


def compile_decoder(schema: Any, classes: Named, enums: Named, *, reject_unrecognized: bool = False) -> Any:
    return DecoderSource(parse_record(schema), classes, enums, reject_unrecognized).build_function()


def named_types(schema: Any) -> Iterator[tuple[str, Any]]:
    """Every type that is defined anywhere in a schema, by its name."""
    if isinstance(schema, list):
        for branch in schema:
            yield from named_types(branch)
    elif isinstance(schema, dict):
        if "name" in schema:
            yield schema["name"], schema
        for field in schema.get("fields", ()):
            yield from named_types(field["type"])
        for inner in ("items", "values"):
            if inner in schema:
                yield from named_types(schema[inner])


def data(schema: Any, named: Named) -> st.SearchStrategy[Any]:
    """Values in the form that the libraries take: dictionaries, lists, strings for symbols."""
    if isinstance(schema, list):
        return st.none() | data(schema[1], named)
    if isinstance(schema, str):
        plain = {"string": TEXT, "bytes": BODY, "long": LONG | LONG_EDGES, "int": INT, "boolean": st.booleans()}
        return plain[schema] if schema in plain else data(named[schema], named)
    match schema["type"]:
        case "record":
            return st.fixed_dictionaries({f["name"]: data(f["type"], named) for f in schema["fields"]})
        case "enum":
            return st.sampled_from(schema["symbols"])
        case "array":
            return st.lists(data(schema["items"], named), max_size=3)
        case "map":
            return st.dictionaries(TEXT, data(schema["values"], named), max_size=3)
        case other:
            raise AssertionError(other)
