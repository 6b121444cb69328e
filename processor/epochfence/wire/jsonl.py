"""Parse events and format decisions as JSON Lines for the CLI (docs/reference/cli.md).

Example line: `{"type": "timeout", "call_id": "7", "epoch": 1, "cause": "DEADLINE"}`

`epochfence fold` decides such lines offline, and `epochfence send` writes them to the log. A hand-typed line can
trigger a real tool or undo, so the parser never guesses. It accepts any unambiguous spelling of a value, and otherwise
reports the field, the cause and the allowed values.
"""

import base64
import binascii
import json
import re
import unicodedata
from collections.abc import Iterable
from dataclasses import dataclass, fields, is_dataclass
from decimal import Decimal, DecimalException
from difflib import get_close_matches
from enum import StrEnum
from functools import cache
from typing import Any, cast

from epochfence.protocol.decisions import Chain, Decision
from epochfence.protocol.events import MAX_MAX_EPOCHS, MAX_TIMEOUT_MS, MIN_MAX_EPOCHS, Compensation, Event, Result
from epochfence.protocol.vocabulary import Outcome
from epochfence.text.formatting import canonical_json, ellipsize
from epochfence.text.input import NUL_ERROR_MESSAGE, TextError
from epochfence.wire.schemas import CLASSES, ENUMS, load_reader_schema, load_schema

EVENT_TYPES = ("tool_call", "timeout", "result", "compensation")
_EXTRA_DIGEST_FIELDS = ("first_ok_execution", "continues")
_INT64 = range(-(2**63), 2**63)
_RANGE_HINTS = {
    "timeout_ms": f"1 to {MAX_TIMEOUT_MS}, 30 days",
    "max_epochs": f"{MIN_MAX_EPOCHS} to {MAX_MAX_EPOCHS}",
    "epoch": "1 or more",
}
_INTEGER_PATTERN = re.compile(r"[+-]?[0-9]+(?:_[0-9]+)*")
_MAX_PREVIEW_CHARS = 60


class LineError(TextError):
    """A line is not a valid event. `fold` decides it as UNDECODABLE, and `send` fails."""


@dataclass(frozen=True, slots=True)
class EventLine:
    """A parsed event, with metadata that only `fold` uses."""

    event: Event
    timestamp_ms: int
    """The simulated broker timestamp, or 0."""
    incarnation_omitted: bool
    """Whether the caller must fill in the call's current incarnation (the offset that opened it)."""


class _FloatLiteral(float):
    """A JSON number that did not parse as an int. `text` keeps the original digits, which the float may round."""

    text: str

    def __new__(cls, text: str) -> "_FloatLiteral":
        literal = super().__new__(cls, text)
        literal.text = text
        return literal

    @property
    def is_rounded(self) -> bool:
        """Whether it would be written as another number. 2.50 and 0.1 are not, but 1.000000000000000001 is."""
        try:
            return Decimal(self.text) != Decimal(repr(self))
        except DecimalException:  # a huge exponent
            return True


def parse_event_line(line: bytes, line_index: int, *, now_ms: int | None = None) -> EventLine:
    """Parse one line or raise LineError. The 0-based `line_index` is the default event_id.

    Pass `now_ms` for an event that will be sent. It is the default for `occurred_at_ms` and makes parsing stricter:
    `timestamp_ms` is not allowed, results and compensations need an incarnation, and nullable fields that the processor
    requires must be present, if only as an explicit null. Otherwise the line is a stored event, such as a saved trace.
    """
    values = _parse_object(line)
    event_type = _pop_event_type(values)
    is_offline = now_ms is None
    timestamp_ms = _parse_integer("timestamp_ms", values.pop("timestamp_ms", 0)) if is_offline else 0
    incarnation_omitted = is_offline and event_type in ("result", "compensation") and "incarnation" not in values
    if incarnation_omitted:
        values["incarnation"] = -1  # a placeholder
    values.setdefault("event_id", str(line_index))
    values.setdefault("source", "")
    values.setdefault("occurred_at_ms", timestamp_ms if now_ms is None else now_ms)
    schema = load_reader_schema(event_type) if is_offline else load_schema(event_type)
    field_names = [field["name"] for field in schema["fields"]]
    if "execution_id" in field_names:
        values.setdefault("execution_id", values["event_id"])
    unknown = min(values.keys() - set(field_names), default=None)
    if unknown is not None:
        suggestions = get_close_matches(unknown, [name for name in field_names if name not in values], n=1)
        hint = f" (did you mean {suggestions[0]}?)" if suggestions else ""
        raise LineError(f"{event_type} has no field {unknown}{hint}")
    event = CLASSES[schema["name"]](*(_parse_field(field, values) for field in schema["fields"]))
    if not is_offline:
        _validate_for_sending(event, omitted_fields=set(field_names) - values.keys())
        _reject_rounded_numbers(values)
    return EventLine(cast(Event, event), timestamp_ms, incarnation_omitted)


def _reject_rounded_numbers(values: dict[str, Any]) -> None:
    for name in ("arguments", "payload"):
        if _has_rounded_number(values.get(name)):
            raise LineError(
                f"a number in {name} would be rounded to a 64-bit float: give {name} as a string that holds the JSON"
            )


def _has_rounded_number(body: Any) -> bool:
    pending = [body]
    while pending:  # JSON may be nested deeper than Python can recurse
        value = pending.pop()
        if isinstance(value, dict):
            pending.extend(value.values())
        elif isinstance(value, list):
            pending.extend(value)
        elif isinstance(value, _FloatLiteral) and value.is_rounded:
            return True
    return False


def _pop_event_type(values: dict[str, Any]) -> str:
    if "type" not in values:
        raise LineError(f"type is missing: set it to one of {', '.join(EVENT_TYPES)}")
    raw_type = values.pop("type")
    event_type = raw_type.strip().lower() if isinstance(raw_type, str) else ""
    if event_type not in EVENT_TYPES:
        raise LineError(f"type must be one of {', '.join(EVENT_TYPES)}, not {_preview(raw_type)}")
    return event_type


def _validate_for_sending(event: Event, omitted_fields: set[str]) -> None:
    if "epoch" in omitted_fields:
        raise LineError("epoch is missing")
    if isinstance(event, Result | Compensation):
        if event.outcome is Outcome.SUCCESS and "payload" in omitted_fields:
            raise LineError("payload is missing")
        if event.incarnation < 0:
            raise LineError(f"incarnation is {event.incarnation}: it must be a whole number from 0")


def _parse_object(line: bytes) -> dict[str, Any]:
    try:
        text = line.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise LineError(f"not a JSON object: byte {error.start + 1} is not UTF-8") from None
    if not text.strip():
        raise LineError("not a JSON object: the line is blank")
    if "\0" in text:
        raise LineError(f"not a JSON object: {NUL_ERROR_MESSAGE}")
    try:
        value = json.loads(
            text,
            object_pairs_hook=_reject_duplicate_keys,
            parse_constant=_FloatLiteral,
            parse_float=_FloatLiteral,
            parse_int=_parse_int_literal,
        )
    except json.JSONDecodeError as error:
        if text.strip() in ("[", "{"):
            raise LineError("not a JSON object: an event must be on one line (convert with `jq -c`)") from None
        hint = _describe_character(text, error.pos)
        raise LineError(f"not a JSON object: {error.msg}, at character {error.colno}{hint}") from None
    except RecursionError:
        raise LineError("not a JSON object: it is nested too deep") from None
    if not isinstance(value, dict):
        raise LineError("not a JSON object: each line is one event, as {…}")
    return value


def _describe_character(text: str, position: int) -> str:
    """Return an error suffix that names an invisible or non-ASCII character, such as an editor's smart quote."""
    character = text[position : position + 1]
    if not character or " " < character <= "~":
        return ""
    return f", which is {unicodedata.name(character, f'U+{ord(character):04X}')}"


def _parse_int_literal(text: str) -> int | _FloatLiteral:
    try:
        return int(text)
    except ValueError:  # more digits than int() accepts
        return _FloatLiteral(text)


def _reject_duplicate_keys(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for name, value in pairs:
        if name in values:
            raise LineError(f"{name} appears twice")
        values[name] = value
    return values


def _parse_field(field: dict[str, Any], values: dict[str, Any]) -> Any:
    name, avro_type = field["name"], field["type"]
    nullable = isinstance(avro_type, list)
    if nullable:
        avro_type = avro_type[1]  # of ["null", type]
    if name not in values:
        if nullable:
            return None
        if "default" not in field:
            raise LineError(f"{name} is missing")
        default = field["default"]
        if isinstance(default, dict):
            return dict(default)
        return ENUMS[avro_type["name"]](default) if isinstance(avro_type, dict) else default
    value = values[name]
    if value is None:
        if nullable:
            return None
        raise LineError(f"{name} is null, and needs a value")
    if isinstance(avro_type, dict):
        return _parse_labels(name, value) if avro_type["type"] == "map" else _parse_enum(name, avro_type, value)
    return {"string": _parse_string, "bytes": _parse_bytes, "long": _parse_integer}[avro_type](name, value)


def _preview(value: Any) -> str:
    """Truncate a value for an error message. Never use this for arguments or payloads, which may be secret."""
    text = value.text if isinstance(value, _FloatLiteral) else json.dumps(value, ensure_ascii=False)
    return ellipsize(text, _MAX_PREVIEW_CHARS)


def _parse_enum(name: str, avro_type: dict[str, Any], value: Any) -> StrEnum:
    # Only normalize ASCII, because upper() maps some non-ASCII letters to ASCII ones.
    symbol = value.strip().upper() if isinstance(value, str) and value.isascii() else value
    # UNRECOGNIZED, the last symbol of every enum, is only for decoders.
    if symbol not in avro_type["symbols"] or symbol == Outcome.UNRECOGNIZED:
        raise LineError(f"{name} must be one of {', '.join(avro_type['symbols'][:-1])}, not {_preview(value)}")
    return ENUMS[avro_type["name"]](symbol)


def _parse_labels(name: str, value: Any) -> dict[str, str]:
    if not isinstance(value, dict):
        raise LineError(f"{name} is not an object")
    return {
        _parse_string(f"a name in {name}", key): _parse_string(f"{name}.{key}", item) for key, item in value.items()
    }


def _parse_string(name: str, value: Any) -> str:
    if not isinstance(value, str):
        raise LineError(f"{name} must be a string, not {_preview(value)}")
    _encode_utf8(name, value)
    return value


def _parse_integer(name: str, value: Any) -> int:
    """Accept 5000, 5000.0 and "5000" alike."""
    number = value
    if isinstance(value, _FloatLiteral):
        number = _to_exact_int64(value.text)
    elif isinstance(value, str) and _INTEGER_PATTERN.fullmatch(value.strip()):
        number = _to_exact_int64(value.strip().replace("_", ""))
    if type(number) is not int or number not in _INT64:
        allowed = f" (allowed: {_RANGE_HINTS[name]})" if name in _RANGE_HINTS else ""
        raise LineError(f"{name} must be a 64-bit integer, not {_preview(value)}{allowed}")
    return number


def _to_exact_int64(text: str) -> int | None:
    try:
        number = Decimal(text)
        # Check the range before calling int(), which would exhaust memory on 1e999999999.
        in_range = _INT64[0] <= number <= _INT64[-1]
    except DecimalException:  # NaN, or a huge exponent
        return None
    return int(number) if in_range and number == int(number) else None


def _parse_bytes(name: str, value: Any) -> bytes:
    if isinstance(value, str):
        return _encode_utf8(name, value)
    if isinstance(value, dict) and value.keys() == {"base64"}:
        return _from_base64(name, value["base64"])
    if isinstance(value, dict | list):
        try:
            return _encode_utf8(name, canonical_json(value))
        except LineError:  # also a ValueError
            raise
        except ValueError:
            raise LineError(f"{name} contains NaN, Infinity or a number out of range") from None
    raise LineError(f"{name} must be a string, a JSON object or array, or a base64 object")


def _from_base64(name: str, text: Any) -> bytes:
    try:
        decoded = base64.b64decode(text.encode("ascii"), validate=True) if isinstance(text, str) else None
    except (binascii.Error, UnicodeEncodeError):
        decoded = None
    # Require a round trip, because b64decode tolerates excess padding and non-zero trailing bits.
    if decoded is None or base64.b64encode(decoded).decode("ascii") != text:
        raise LineError(f"{name} is not strict base64")
    return decoded


def _encode_utf8(name: str, value: str) -> bytes:
    try:
        return value.encode("utf-8")
    except UnicodeEncodeError:
        raise LineError(f"{name} has half a surrogate pair") from None


def encode_decision_line(decision: Decision, *, include_timestamp: bool = True) -> bytes:
    """Encode a decision as one line. `fold` has no clock and passes `include_timestamp=False`."""
    values = {"type": "decision", **to_json(decision)}
    if not include_timestamp:
        values["decided_at_ms"] = None
    return json.dumps(values, ensure_ascii=False, separators=(", ", ": ")).encode() + b"\n"


def to_json(value: Any) -> Any:
    """Convert a protocol value to JSON data. Digests become hex, and other bytes text or `{"base64": ...}`."""
    if value is None or isinstance(value, str | int):
        return str(value) if isinstance(value, StrEnum) else value
    if isinstance(value, bytes):
        try:
            return value.decode("utf-8")
        except UnicodeDecodeError:
            return {"base64": base64.b64encode(value).decode("ascii")}
    if isinstance(value, Chain):
        return {"decisions": value.decisions.hex(), "inputs": value.inputs.hex()}
    if isinstance(value, dict):
        return {key: to_json(item) for key, item in value.items()}
    cls: type = type(value)
    names = _get_field_names(cls)
    if names is not None:
        return {name: _field_to_json(name, getattr(value, name)) for name in names}
    return [to_json(item) for item in value]


def _field_to_json(name: str, value: Any) -> Any:
    is_digest = "digest" in name or name in _EXTRA_DIGEST_FIELDS
    return value.hex() if is_digest and value is not None else to_json(value)


@cache
def _get_field_names(cls: type) -> tuple[str, ...] | None:
    if cls is Decision:  # its class has another order than its schema
        return tuple(field["name"] for field in load_schema("decision")["fields"])
    if is_dataclass(cls):
        return tuple(field.name for field in fields(cls))
    return getattr(cls, "_fields", None)
