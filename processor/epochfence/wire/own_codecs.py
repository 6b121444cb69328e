"""Cached encoders and decoders for the bundled Avro schemas.

A schema is identified by name: `decision` for the current version, `earlier/1/decision` for a legacy one. Codecs are
generated on first use, unless the wheel ships them precompiled by mypyc (see hatch_build.py).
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
    source = encoder_source(schema)
    return cast(Encoder, _written(source) or source.function())


@cache
def own_decoder(schema: str) -> Decoder:
    source = decoder_source(schema)
    return cast(Decoder, _written(source) or source.function())


@cache
def forms(schema: str) -> dict[bytes, str]:
    """Map the fingerprint of each released version of a schema to its name, oldest first."""
    names = (*(form for form in earlier_schema_names() if _today(form) == schema), schema)
    return {fingerprint(load_schema(name)): name for name in names}


@cache
def released_shapes(schema: str) -> dict[str, Record]:
    """Map the name of each released version of a schema to its type tree.

    The trees omit docs, defaults, namespaces and Java hints, so a registry's copy matches even if those differ.
    """
    return {form: parse_record(load_schema(form)) for form in forms(schema).values()}


@cache
def checkpoint_encoders() -> dict[bytes, Encoder]:
    """Map the fingerprint of each `decision` schema version to the encoder for its embedded checkpoint."""
    return {
        named: own_encoder(schema_in(int(_version(form)), "checkpoint") if _version(form) else "checkpoint")
        for named, form in forms("decision").items()
    }


@cache
def encoder_source(schema: str) -> EncoderSource:
    classes = CLASSES
    # Dataclasses may have gained fields since this version. Omit them so that they are read by name, unchecked.
    if _version(schema):
        classes = {name: kind for name, kind in CLASSES.items() if issubclass(kind, tuple)}
    return EncoderSource(parse_record(load_schema(schema)), classes, ENUMS, _version(schema))


@cache
def appending_source(schema: str) -> "AppendingSource":
    """Generate the encoder variant that hatch_build.py compiles."""
    from epochfence.wire.compiler_append import AppendingSource

    return AppendingSource(parse_record(load_schema(schema)), ENUMS, _version(schema))


@cache
def decoder_source(schema: str) -> DecoderSource:
    # UNRECOGNIZED stands for a newer writer's enum symbol. It makes an event undecodable, but readers of decisions
    # handle it themselves.
    refuse = _today(schema) in EVENT_SCHEMAS.values()
    return DecoderSource(parse_record(load_schema(schema)), CLASSES, ENUMS, refuse, _version(schema))


def _today(form: str) -> str:
    return form.rpartition("/")[2]


def _version(form: str) -> str:
    """Return "1" for `earlier/1/decision`, or "" for a current schema."""
    return form.split("/")[1] if "/" in form else ""


def _written(source: EncoderSource | DecoderSource) -> object:
    if find_spec(WRITTEN) is None:
        return None
    return getattr(import_module(f"{WRITTEN}.{source.name}"), source.name)
