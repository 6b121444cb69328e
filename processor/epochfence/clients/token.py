"""The fence token, and its encoding in HTTP headers and in MCP's `_meta` object.

A backend rejects late writes by comparing tokens (`epochfence.clients.fence_guard`). A token consists of the call's
*incarnation*, which distinguishes reuses of a call_id, and its *epoch*, which increases each time the call is fenced.
It always travels with the call_id and the idempotency key:

| | HTTP header | MCP `_meta` |
|---|---|---|
| call_id | `Epochfence-Call: "order/42"` | `dev.epochfence/call-id` |
| token | `Epochfence-Token: 1042-3` | `dev.epochfence/token` |
| idempotency key | `Idempotency-Key: "order/42@1042"` | `dev.epochfence/idempotency-key` |

The separator is a hyphen because a structured-field parser would read `1042.10` as the decimal `1042.1`. The token is a
string in `_meta` too, because many languages lose precision in JSON numbers above 2**53.

`Idempotency-Key` follows draft-ietf-httpapi-idempotency-key-header and is an RFC 8941 String (quoted printable ASCII).
Other text is sent as an RFC 9651 Display String (`%"caf%c3%a9"`), which a server that supports only Strings rejects.

MCP requires a reverse-DNS prefix whose second label is neither `mcp` nor `modelcontextprotocol`.
"""

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple
from urllib.parse import unquote_to_bytes

from epochfence.errors import UsageError
from epochfence.protocol.decisions import Dispatch
from epochfence.protocol.events import MAX_CALL_ID_BYTES
from epochfence.text.formatting import ellipsize

CALL_HEADER = "Epochfence-Call"
TOKEN_HEADER = "Epochfence-Token"
KEY_HEADER = "Idempotency-Key"

MCP_PREFIX = "dev.epochfence/"
MCP_CALL_ID = f"{MCP_PREFIX}call-id"
MCP_TOKEN = f"{MCP_PREFIX}token"
MCP_KEY = f"{MCP_PREFIX}idempotency-key"

MAX_KEY_BYTES = 1_024
"""Maximum size of an idempotency key in UTF-8. Servers reject header fields of several kilobytes."""

_MAX_INT64 = 2**63 - 1
# [0-9], because \d also matches the digits of other scripts.
_TOKEN = re.compile(r"(0|[1-9][0-9]{0,18})-([1-9][0-9]{0,18})")
_STRING = re.compile(r'"((?:[ !#-\[\]-~]|\\["\\])*)"')
_DISPLAY_STRING = re.compile(r'%"((?:[ !#$&-~]|%[0-9a-f]{2})*)"')


class TokenError(UsageError):
    """A request has no valid fencing metadata, and must not be executed."""


class TokenMissingError(TokenError):
    """The call_id, the token or the idempotency key is missing."""


class TokenMalformedError(TokenError):
    """The call_id, the token or the idempotency key is not valid."""


class FenceToken(NamedTuple):
    """(incarnation, epoch), compared in this order. Compare only tokens of the same call_id.

    Example:

        from epochfence.clients.token import FenceToken, from_headers, to_headers

        headers = to_headers("order/42", FenceToken(1042, 1), "order/42@1042")  # in the tool
        highest = FenceToken(1042, 2)  # the server has seen the undo
        assert from_headers(headers).token < highest  # so it refuses this request
    """

    incarnation: int
    epoch: int

    @classmethod
    def from_dispatch(cls, dispatch: Dispatch) -> "FenceToken":
        """The token of a dispatch."""
        return cls(dispatch.incarnation, dispatch.epoch)

    @classmethod
    def parse(cls, text: str) -> "FenceToken":
        """Parse `<incarnation>-<epoch>`, or raise TokenMalformedError."""
        match = _TOKEN.fullmatch(text)
        if match is None or max(int(match[1]), int(match[2])) > _MAX_INT64:
            raise TokenMalformedError(
                f"not a fence token: {_excerpt(text)}. A token is <incarnation>-<epoch>, such as 1042-3"
            )
        return cls(int(match[1]), int(match[2]))

    def text(self) -> str:
        """Format as `<incarnation>-<epoch>`. Raises TokenMalformedError if a number is out of range."""
        if not (0 <= self.incarnation <= _MAX_INT64 and 1 <= self.epoch <= _MAX_INT64):
            raise TokenMalformedError(f"not a fence token: incarnation {self.incarnation}, epoch {self.epoch}")
        return f"{self.incarnation}-{self.epoch}"


class Carried(NamedTuple):
    """The fencing metadata carried by a request."""

    call_id: str
    token: FenceToken
    idempotency_key: str


def to_headers(call_id: str, token: FenceToken, idempotency_key: str) -> dict[str, str]:
    """Build a request's fencing headers. Raises TokenMalformedError if a value cannot be sent."""
    _validate_text("call_id", call_id, MAX_CALL_ID_BYTES)
    _validate_text("idempotency key", idempotency_key, MAX_KEY_BYTES)
    return {
        CALL_HEADER: _encode_structured_string(call_id),
        TOKEN_HEADER: token.text(),
        KEY_HEADER: _encode_structured_string(idempotency_key),
    }


def from_headers(headers: Mapping[str, str]) -> Carried:
    """Parse a request's fencing headers, matching names case-insensitively.

    Raises TokenMissingError if one is absent, and TokenMalformedError if one is invalid or repeated.
    """
    fence_headers = _extract_fence_headers(headers)
    call_id = _decode_structured_string(CALL_HEADER, _require_header(fence_headers, CALL_HEADER))
    token = FenceToken.parse(_require_header(fence_headers, TOKEN_HEADER).strip(" \t"))
    key = _decode_structured_string(KEY_HEADER, _require_header(fence_headers, KEY_HEADER))
    return _validate_fields(call_id, token, key)


def to_mcp_meta(call_id: str, token: FenceToken, idempotency_key: str) -> dict[str, str]:
    """Build the entries for an MCP request's `_meta`. Raises TokenMalformedError if a value cannot be sent."""
    _validate_fields(call_id, token, idempotency_key)
    return {MCP_CALL_ID: call_id, MCP_TOKEN: token.text(), MCP_KEY: idempotency_key}


def from_mcp_meta(meta: Mapping[str, object] | None) -> Carried:
    """Parse the fencing entries of an MCP request's `_meta`. Raises TokenMissingError or TokenMalformedError."""
    values = {}
    for name in (MCP_CALL_ID, MCP_TOKEN, MCP_KEY):
        value = (meta or {}).get(name)
        if value is None:
            raise _build_missing_error(f"the request's _meta has no {name}", "to_mcp_meta")
        if not isinstance(value, str):
            raise TokenMalformedError(f"{name} in the request's _meta is not a string")
        values[name] = value
    return _validate_fields(values[MCP_CALL_ID], FenceToken.parse(values[MCP_TOKEN]), values[MCP_KEY])


def _extract_fence_headers(headers: Mapping[str, str]) -> dict[str, str]:
    canonical_names = {name.lower(): name for name in (CALL_HEADER, TOKEN_HEADER, KEY_HEADER)}
    values: dict[str, str] = {}
    for name, value in headers.items():  # web frameworks expose a repeated header only through `items()`
        canonical_name = canonical_names.get(name.lower())
        if canonical_name is None:
            continue
        if canonical_name in values:
            raise TokenMalformedError(f"the header {canonical_name} appears twice")
        values[canonical_name] = value
    return values


def _require_header(headers: Mapping[str, str], name: str) -> str:
    if name not in headers:
        raise _build_missing_error(f"the request has no header {name}", "to_headers")
    return headers[name]


def _build_missing_error(message: str, encoder: str) -> TokenMissingError:
    """The fix is a note, because a server may return the message to a model."""
    error = TokenMissingError(message)
    error.add_note(f"The caller must send {encoder}(run.call_id, run.token, run.idempotency_key) with each request")
    return error


def _validate_fields(call_id: str, token: FenceToken, idempotency_key: str) -> Carried:
    token.text()  # raises if the token is out of range
    _validate_text("call_id", call_id, MAX_CALL_ID_BYTES)
    _validate_text("idempotency key", idempotency_key, MAX_KEY_BYTES)
    return Carried(call_id, token, idempotency_key)


def _validate_text(label: str, text: str, max_bytes: int) -> None:
    try:
        size = len(text.encode())
    except UnicodeEncodeError:
        raise TokenMalformedError(f"the {label} is not UTF-8") from None
    if not 1 <= size <= max_bytes:
        raise TokenMalformedError(f"the {label} has {size:,} bytes; it must have 1 to {max_bytes:,}")


def _encode_structured_string(text: str) -> str:
    if text.isascii() and text.isprintable():
        return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'
    unescaped = {byte for byte in range(0x20, 0x7F) if byte not in b'%"'}
    return '%"' + "".join(chr(byte) if byte in unescaped else f"%{byte:02x}" for byte in text.encode()) + '"'


def _decode_structured_string(name: str, value: str) -> str:
    """Decode a String or Display String. Raises TokenMalformedError for any other value."""
    value = value.strip(" \t")
    # Bound the input before parsing: up to three characters per byte, plus the three delimiters.
    if len(value) <= 3 * MAX_KEY_BYTES + 3:
        if string := _STRING.fullmatch(value):
            return re.sub(r"\\(.)", r"\1", string[1])
        if display := _DISPLAY_STRING.fullmatch(value):
            with suppress(UnicodeDecodeError):
                return unquote_to_bytes(display[1]).decode()
    raise TokenMalformedError(
        f'the header {name} is not a quoted string (RFC 8941), such as "order-42": {_excerpt(value)}'
    )


def _excerpt(text: str) -> str:
    return ascii(ellipsize(text, 40))  # the text is untrusted
