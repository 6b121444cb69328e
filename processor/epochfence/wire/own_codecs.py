"""The codecs of this program's own schemas. Each is compiled from its schema at its first use.

If hatch_build.py has compiled the hot path to machine code, the package `epochfence.wire.written` has a module with the
text of each codec, and its function is used. The text of an encoder is then another one.
"""

from functools import cache
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, cast

from epochfence.wire.compiler import Decoder, Encoder
from epochfence.wire.compiler_read import DecoderSource
from epochfence.wire.compiler_write import EncoderSource
from epochfence.wire.data_files import earlier_schema_names, schema_in
from epochfence.wire.fingerprint import fingerprint
from epochfence.wire.schemas import CLASSES, ENUMS, EVENT_SCHEMAS, load_schema
from epochfence.wire.shapes import Record, parse_record

if TYPE_CHECKING:
    from epochfence.wire.compiler_append import AppendingSource

WRITTEN = "epochfence.wire.written"


@cache
def own_encoder(schema: str) -> Encoder:
    """The encoder of a schema by its name: `decision`, or `earlier/1/decision`."""
    source = encoder_source(schema)
    return cast(Encoder, _written(source) or source.function())


@cache
def own_decoder(schema: str) -> Decoder:
    """The decoder of a schema by its name."""
    source = decoder_source(schema)
    return cast(Decoder, _written(source) or source.function())


@cache
def forms(schema: str) -> dict[bytes, str]:
    """Fingerprint -> name, for each released form of a schema, today's last."""
    names = (*(form for form in earlier_schema_names() if _today(form) == schema), schema)
    return {fingerprint(load_schema(name)): name for name in names}


@cache
def released_shapes(schema: str) -> dict[str, Record]:
    """Name -> shape, for each released form of a schema.

    Docs, defaults, namespaces and Java's hints are no part of a shape, so a registered copy may differ in them.
    """
    return {form: parse_record(load_schema(form)) for form in forms(schema).values()}


@cache
def checkpoint_encoders() -> dict[bytes, Encoder]:
    """Fingerprint -> encoder of the checkpoint, for each form of `decision`."""
    return {
        named: own_encoder(schema_in(int(_version(form)), "checkpoint") if _version(form) else "checkpoint")
        for named, form in forms("decision").items()
    }


@cache
def encoder_source(schema: str) -> EncoderSource:
    """The text of an encoder, and the objects that it names."""
    classes = CLASSES
    if _version(schema):  # a dataclass may have more fields, and is read by their names
        classes = {name: kind for name, kind in CLASSES.items() if issubclass(kind, tuple)}
    return EncoderSource(parse_record(load_schema(schema)), classes, ENUMS, _version(schema))


@cache
def appending_source(schema: str) -> "AppendingSource":
    """The text of the same encoder for compiled code, and the objects that it names."""
    from epochfence.wire.compiler_append import AppendingSource

    return AppendingSource(parse_record(load_schema(schema)), ENUMS, _version(schema))


@cache
def decoder_source(schema: str) -> DecoderSource:
    """The text of a decoder, and the objects that it names."""
    # A symbol from a newer writer is read as UNRECOGNIZED. It makes a whole event undecodable. In a decision the reader
    # handles it.
    refuse = _today(schema) in EVENT_SCHEMAS.values()
    return DecoderSource(parse_record(load_schema(schema)), CLASSES, ENUMS, refuse, _version(schema))


def _today(form: str) -> str:
    """The schema's name without its version."""
    return form.rpartition("/")[2]


def _version(form: str) -> str:
    """The version of an earlier form: `1`, `2` …; empty for today's."""
    return form.split("/")[1] if "/" in form else ""


def _written(source: EncoderSource | DecoderSource) -> object:
    """The function from its compiled module, or None without such modules."""
    if find_spec(WRITTEN) is None:
        return None
    return getattr(import_module(f"{WRITTEN}.{source.name}"), source.name)
