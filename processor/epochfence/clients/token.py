"""The fence token, and how a request carries it: in HTTP headers, or in the `_meta` object of MCP.

A resource that checks tokens (`epochfence.clients.fence_guard`) needs the call_id, the token and the idempotency key of
a request. They are always sent together.

| | HTTP header | MCP `_meta` |
|---|---|---|
| call_id | `Epochfence-Call: "order/42"` | `dev.epochfence/call-id` |
| token | `Epochfence-Token: 1042-3` | `dev.epochfence/token` |
| idempotency key | `Idempotency-Key: "order/42@1042"` | `dev.epochfence/idempotency-key` |

The token is the incarnation, a hyphen and the epoch. With a point, a parser of structured fields would read `1042.10`
as a decimal, equal to `1042.1`. It is text in `_meta` too, because many languages lose digits of JSON numbers above
2**53.

`Idempotency-Key` follows draft-ietf-httpapi-idempotency-key-header. It is a String of RFC 8941: printable ASCII in
double quotes, with a backslash before a quote or a backslash. A text with other characters is sent as a Display String
of RFC 9651 (`%"caf%c3%a9"`). A server that knows only Strings refuses it.

MCP requires a prefix in reverse DNS notation. Its second label must not be `mcp` or `modelcontextprotocol`.
"""

import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple
from urllib.parse import unquote_to_bytes

from epochfence.errors import UsageError
from epochfence.protocol.decisions import Dispatch
from epochfence.protocol.events import MAX_CALL_ID_BYTES

CALL_HEADER = "Epochfence-Call"
TOKEN_HEADER = "Epochfence-Token"
KEY_HEADER = "Idempotency-Key"

MCP_PREFIX = "dev.epochfence/"
MCP_CALL_ID = f"{MCP_PREFIX}call-id"
MCP_TOKEN = f"{MCP_PREFIX}token"
MCP_KEY = f"{MCP_PREFIX}idempotency-key"

MAX_KEY_BYTES = 1_024
"""The longest idempotency key, in UTF-8. Servers refuse header fields of several kilobytes."""

_LARGEST = 2**63 - 1
# [0-9], because \d also matches the digits of other scripts.
_TOKEN = re.compile(r"(0|[1-9][0-9]{0,18})-([1-9][0-9]{0,18})")
_STRING = re.compile(r'"((?:[ !#-\[\]-~]|\\["\\])*)"')
_DISPLAY_STRING = re.compile(r'%"((?:[ !#$&-~]|%[0-9a-f]{2})*)"')


class TokenError(UsageError):
    """A request lacks data that the resource must check. Do not carry it out."""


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
        """Read a token from its text, `<incarnation>-<epoch>`.

        Raises TokenMalformedError if the text is not a token.
        """
        numbers = _TOKEN.fullmatch(text)
        if numbers is None or max(int(numbers[1]), int(numbers[2])) > _LARGEST:
            raise TokenMalformedError(
                f"not a fence token: {_excerpt(text)}. A token is <incarnation>-<epoch>, such as 1042-3"
            )
        return cls(int(numbers[1]), int(numbers[2]))

    def text(self) -> str:
        """`<incarnation>-<epoch>`. Raises TokenMalformedError if a number is out of range."""
        if not (0 <= self.incarnation <= _LARGEST and 1 <= self.epoch <= _LARGEST):
            raise TokenMalformedError(f"not a fence token: incarnation {self.incarnation}, epoch {self.epoch}")
        return f"{self.incarnation}-{self.epoch}"


class Carried(NamedTuple):
    """The data about a call that a request carries."""

    call_id: str
    token: FenceToken
    idempotency_key: str


def to_headers(call_id: str, token: FenceToken, idempotency_key: str) -> dict[str, str]:
    """The headers for a request under this token. Raises TokenMalformedError if a value cannot be sent."""
    _check_text("call_id", call_id, MAX_CALL_ID_BYTES)
    _check_text("idempotency key", idempotency_key, MAX_KEY_BYTES)
    return {
        CALL_HEADER: _structured(call_id),
        TOKEN_HEADER: token.text(),
        KEY_HEADER: _structured(idempotency_key),
    }


def from_headers(headers: Mapping[str, str]) -> Carried:
    """The data in the headers of a request. The names may have any case.

    Raises TokenMissingError, and TokenMalformedError if a value is not valid or a header appears twice.
    """
    ours = _only_ours(headers.items())
    call_id = _unstructured(CALL_HEADER, _required_header(ours, CALL_HEADER))
    token = FenceToken.parse(_required_header(ours, TOKEN_HEADER).strip(" \t"))
    key = _unstructured(KEY_HEADER, _required_header(ours, KEY_HEADER))
    return _checked(call_id, token, key)


def to_mcp_meta(call_id: str, token: FenceToken, idempotency_key: str) -> dict[str, str]:
    """The entries for the `_meta` object of an MCP request. Raises TokenMalformedError if a value cannot be sent."""
    _checked(call_id, token, idempotency_key)
    return {MCP_CALL_ID: call_id, MCP_TOKEN: token.text(), MCP_KEY: idempotency_key}


def from_mcp_meta(meta: Mapping[str, object] | None) -> Carried:
    """The data in the `_meta` object of an MCP request, which may be None.

    Raises TokenMissingError or TokenMalformedError.
    """
    texts = {}
    for name in (MCP_CALL_ID, MCP_TOKEN, MCP_KEY):
        value = (meta or {}).get(name)
        if value is None:
            raise TokenMissingError(f"the request's _meta has no {name}")
        if not isinstance(value, str):
            raise TokenMalformedError(f"{name} in the request's _meta is not a string")
        texts[name] = value
    return _checked(texts[MCP_CALL_ID], FenceToken.parse(texts[MCP_TOKEN]), texts[MCP_KEY])


def _only_ours(items: Iterable[tuple[str, str]]) -> dict[str, str]:
    """The three headers of a fence, under their usual names. Raises TokenMalformedError if one appears twice."""
    # `items()`, because a framework's headers return a repeated header as two items with the same name.
    ours = {name.lower(): name for name in (CALL_HEADER, TOKEN_HEADER, KEY_HEADER)}
    values: dict[str, str] = {}
    for name, value in items:
        known = ours.get(name.lower())
        if known is None:
            continue
        if known in values:
            raise TokenMalformedError(f"the header {known} appears twice")
        values[known] = value
    return values


def _required_header(headers: Mapping[str, str], name: str) -> str:
    if name not in headers:
        raise TokenMissingError(f"the request has no header {name}")
    return headers[name]


def _checked(call_id: str, token: FenceToken, idempotency_key: str) -> Carried:
    """The three values together. Raises TokenMalformedError if one is out of range or too long."""
    token.text()
    _check_text("call_id", call_id, MAX_CALL_ID_BYTES)
    _check_text("idempotency key", idempotency_key, MAX_KEY_BYTES)
    return Carried(call_id, token, idempotency_key)


def _check_text(what: str, text: str, max_bytes: int) -> None:
    """Raise TokenMalformedError unless the text has 1 to `max_bytes` bytes of UTF-8."""
    try:
        size = len(text.encode())
    except UnicodeEncodeError:
        raise TokenMalformedError(f"the {what} is not UTF-8") from None
    if not 1 <= size <= max_bytes:
        raise TokenMalformedError(f"the {what} has {size:,} bytes; it has 1 to {max_bytes:,}")


def _structured(text: str) -> str:
    """A String of RFC 8941, or a Display String of RFC 9651 if the text has characters that a String cannot contain."""
    if text.isascii() and text.isprintable():
        return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'
    plain = {byte for byte in range(0x20, 0x7F) if byte not in b'%"'}
    return '%"' + "".join(chr(byte) if byte in plain else f"%{byte:02x}" for byte in text.encode()) + '"'


def _unstructured(name: str, value: str) -> str:
    """The text in a header's String or Display String. Raises TokenMalformedError for any other value."""
    value = value.strip(" \t")
    # A longer value is not parsed. Each byte of a key takes at most three characters.
    if len(value) <= 3 * MAX_KEY_BYTES + 3:
        if string := _STRING.fullmatch(value):
            return re.sub(r"\\(.)", r"\1", string[1])
        if display := _DISPLAY_STRING.fullmatch(value):
            try:
                return unquote_to_bytes(display[1]).decode()
            except UnicodeDecodeError:
                pass
    raise TokenMalformedError(f'the header {name} is not a String of RFC 8941, such as "order-42": {_excerpt(value)}')


def _excerpt(text: str) -> str:
    """The beginning of a sender's text in ASCII, for a message."""
    return ascii(text if len(text) <= 40 else f"{text[:40]}…")
