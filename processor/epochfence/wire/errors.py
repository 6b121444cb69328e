"""Serialization errors."""

from epochfence.errors import EpochfenceError


class DecodeError(EpochfenceError):
    """The bytes are invalid for the schema. The processor rejects such an input as UNDECODABLE.

    The message gives the position and cause but never the bytes, which may contain secrets.
    """


class EncodeError(ValueError):
    """A value is invalid for the schema, such as an integer that exceeds 64 bits."""


class UnsupportedSchemaError(ValueError):
    """A schema uses an unsupported type or does not match its classes. For a bundled schema, this is a bug."""
