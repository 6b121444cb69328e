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
from epochfence.wire.data_files import legacy_schema_names, versioned_schema_name
from epochfence.wire.fingerprint import fingerprint
from epochfence.wire.schemas import CLASSES, ENUMS, EVENT_SCHEMAS, load_schema
from epochfence.wire.shapes import Record, parse_record

if TYPE_CHECKING:
    from epochfence.wire.compiler_append import AppendingEncoderSource

PRECOMPILED_PACKAGE = "epochfence.wire.written"


@cache
def get_encoder(schema: str) -> Encoder:
    source = generate_encoder_source(schema)
    return cast(Encoder, _load_precompiled(source) or source.build_function())


@cache
def get_decoder(schema: str) -> Decoder:
    source = generate_decoder_source(schema)
    return cast(Decoder, _load_precompiled(source) or source.build_function())


@cache
def versions_by_fingerprint(schema: str) -> dict[bytes, str]:
    """Map the fingerprint of each released version of a schema to its name, oldest first."""
    legacy_names = [name for name in legacy_schema_names() if _strip_version(name) == schema]
    return {fingerprint(load_schema(name)): name for name in (*legacy_names, schema)}


@cache
def shapes_by_version(schema: str) -> dict[str, Record]:
    """Map the name of each released version of a schema to its type tree.

    The trees omit docs, defaults, namespaces and Java hints, so a registry's copy matches even if those differ.
    """
    return {name: parse_record(load_schema(name)) for name in versions_by_fingerprint(schema).values()}


@cache
def checkpoint_encoders() -> dict[bytes, Encoder]:
    """Map the fingerprint of each `decision` schema version to the encoder for its embedded checkpoint."""
    encoders = {}
    for decision_fingerprint, decision_schema in versions_by_fingerprint("decision").items():
        version = _parse_version(decision_schema)
        checkpoint_schema = versioned_schema_name(int(version), "checkpoint") if version else "checkpoint"
        encoders[decision_fingerprint] = get_encoder(checkpoint_schema)
    return encoders


@cache
def generate_encoder_source(schema: str) -> EncoderSource:
    version, classes = _parse_version(schema), CLASSES
    if version:
        # Dataclasses may have gained fields since this version. Omit them so that they are read by name, unchecked.
        classes = {name: cls for name, cls in CLASSES.items() if issubclass(cls, tuple)}
    return EncoderSource(parse_record(load_schema(schema)), classes, ENUMS, version)


@cache
def generate_appending_source(schema: str) -> "AppendingEncoderSource":
    """Generate the encoder variant that hatch_build.py compiles."""
    from epochfence.wire.compiler_append import AppendingEncoderSource

    return AppendingEncoderSource(parse_record(load_schema(schema)), ENUMS, _parse_version(schema))


@cache
def generate_decoder_source(schema: str) -> DecoderSource:
    # UNRECOGNIZED stands for a newer writer's enum symbol. It makes an event undecodable, but readers of decisions
    # handle it themselves.
    reject_unrecognized = _strip_version(schema) in EVENT_SCHEMAS.values()
    return DecoderSource(parse_record(load_schema(schema)), CLASSES, ENUMS, reject_unrecognized, _parse_version(schema))


def _strip_version(versioned_name: str) -> str:
    return versioned_name.rpartition("/")[2]


def _parse_version(versioned_name: str) -> str:
    """Return "1" for `earlier/1/decision`, or "" for a current schema."""
    return versioned_name.split("/")[1] if "/" in versioned_name else ""


def _load_precompiled(source: EncoderSource | DecoderSource) -> object:
    if find_spec(PRECOMPILED_PACKAGE) is None:
        return None
    return getattr(import_module(f"{PRECOMPILED_PACKAGE}.{source.name}"), source.name)
