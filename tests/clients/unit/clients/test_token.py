"""The fence token, and what carries it: whatever a sender writes, the resource reads, or refuses."""

import json
from collections.abc import Iterator, Mapping
from typing import Any

import httpx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from epochfence.clients.token import (
    Carried,
    FenceToken,
    TokenError,
    TokenMalformedError,
    TokenMissingError,
    from_headers,
    from_mcp_meta,
    to_headers,
    to_mcp_meta,
)
from epochfence.errors import UsageError
from epochfence.protocol.decisions import Dispatch
from epochfence.protocol.vocabulary import Action

LARGEST = 2**63 - 1
CARRIED = Carried("order/42", FenceToken(1042, 3), "order/42@1042")
HEADERS = {
    "Epochfence-Call": '"order/42"',
    "Epochfence-Token": "1042-3",
    "Idempotency-Key": '"order/42@1042"',
}
META = {
    "dev.epochfence/call-id": "order/42",
    "dev.epochfence/token": "1042-3",
    "dev.epochfence/idempotency-key": "order/42@1042",
}

numbers = st.integers(0, LARGEST)
tokens = st.builds(FenceToken, numbers, st.integers(1, LARGEST))
texts = st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=64)
carried = st.builds(Carried, texts, tokens, texts)


def test_a_later_incarnation_is_higher_whatever_its_epoch() -> None:
    assert FenceToken(7, 9) < FenceToken(8, 1) < FenceToken(8, 2)
    assert FenceToken(8, 2) == FenceToken(8, 2)


def test_a_dispatch_has_its_token() -> None:
    dispatch = Dispatch(Action.CALL, "reserve", None, 3, 1042, "gateway", "key", None, None, 1_000, 1)
    assert FenceToken.from_dispatch(dispatch) == FenceToken(1042, 3)


def test_the_forms_on_the_wire_are_those_of_the_page() -> None:
    assert to_headers(*CARRIED) == HEADERS
    assert to_mcp_meta(*CARRIED) == META
    assert from_headers(HEADERS) == CARRIED
    assert from_mcp_meta(META) == CARRIED


@pytest.mark.parametrize(
    ("key", "on_the_wire"),
    [
        ("plain", '"plain"'),
        ('with "quotes" and \\', '"with \\"quotes\\" and \\\\"'),
        ("50%", '"50%"'),
        ("café", '%"caf%c3%a9"'),
        ("two\nlines", '%"two%0alines"'),
        ('é"%', '%"%c3%a9%22%25"'),
    ],
)
def test_a_key_is_a_string_of_rfc_8941_or_else_a_display_string(key: str, on_the_wire: str) -> None:
    headers = to_headers("c", FenceToken(0, 1), key)
    assert headers["Idempotency-Key"] == on_the_wire
    assert from_headers(headers).idempotency_key == key


@given(carried)
def test_a_token_sent_in_headers_arrives_unchanged(sent: Carried) -> None:
    headers = to_headers(*sent)
    # As a client and a server see them: latin-1 at most, and the names in lower case.
    received = httpx.Headers([(name.encode("ascii"), value.encode("ascii")) for name, value in headers.items()])
    assert from_headers(received) == sent


@given(carried)
def test_a_token_sent_in_meta_arrives_unchanged(sent: Carried) -> None:
    assert from_mcp_meta(json.loads(json.dumps({"progressToken": 7, **to_mcp_meta(*sent)}))) == sent


@given(carried, carried)
def test_two_requests_that_differ_differ_on_the_wire(one: Carried, other: Carried) -> None:
    assert (to_headers(*one) == to_headers(*other)) == (one == other)


@pytest.mark.parametrize("name", HEADERS)
def test_a_header_that_is_missing_is_named(name: str) -> None:
    with pytest.raises(TokenMissingError, match=name):
        from_headers({key: value for key, value in HEADERS.items() if key != name})


@pytest.mark.parametrize("name", META)
def test_an_entry_of_meta_that_is_missing_is_named(name: str) -> None:
    with pytest.raises(TokenMissingError, match=name):
        from_mcp_meta({key: value for key, value in META.items() if key != name})
    with pytest.raises(TokenMissingError, match=name):
        from_mcp_meta({**META, name: None})


def test_a_request_without_meta_carries_nothing() -> None:
    with pytest.raises(TokenMissingError):
        from_mcp_meta(None)


NO_TOKENS = [
    "",
    "7",
    "7-",
    "-7",
    "7-0",
    "7--1",
    "-7-1",
    "+7-1",
    "7-+1",
    "07-1",
    "7-01",
    "7.1",
    "7-1-1",
    "7 -1",
    "7-1\n",
    "7-1, 7-2",
    "0x7-1",
    "1_0-1",
    "７-1",
    "٧-1",
    "7-¹",
    f"{LARGEST + 1}-1",
    f"1-{LARGEST + 1}",
    "9" * 10_000 + "-1",
]


@pytest.mark.parametrize("text", NO_TOKENS, ids=lambda text: ascii(text[:24]))
def test_hostile_text_is_no_token(text: str) -> None:
    with pytest.raises(TokenMalformedError) as refused:
        from_headers({**HEADERS, "Epochfence-Token": text})
    with pytest.raises(TokenMalformedError):
        from_mcp_meta({**META, "dev.epochfence/token": text})
    with pytest.raises(TokenMalformedError):
        FenceToken.parse(text)
    assert len(str(refused.value)) < 200
    assert "\n" not in str(refused.value)


@pytest.mark.parametrize("value", [1042, 1042.3, True, ["1042-3"], {"incarnation": 1042, "epoch": 3}, b"1042-3"])
def test_a_token_in_meta_is_text(value: Any) -> None:
    with pytest.raises(TokenMalformedError, match="not a string"):
        from_mcp_meta({**META, "dev.epochfence/token": value})


NO_STRINGS = [
    "",
    "bare",
    '"open',
    '"a"b"',
    '"a\\b"',
    '"a", "b"',
    '"a"; q=1',
    '"a\n"',
    '"é"',
    '%"%c3"',
    '%"%C3%A9"',
    '%"%g0"',
    '%"a',
    '""',
    '"' + "x" * 1_025 + '"',
    '"' + "x" * 1_000_000 + '"',
]


@pytest.mark.parametrize("value", NO_STRINGS, ids=lambda value: ascii(value[:24]))
def test_hostile_text_is_no_key(value: str) -> None:
    with pytest.raises(TokenMalformedError):
        from_headers({**HEADERS, "Idempotency-Key": value})


class TwiceSent(Mapping[str, str]):
    """Headers as many frameworks give them: items() has each header that was sent."""

    def __init__(self, *sent: tuple[str, str]) -> None:
        self._sent = sent

    def __getitem__(self, name: str) -> str:
        return dict(self._sent)[name]

    def __iter__(self) -> Iterator[str]:
        return iter(dict(self._sent))

    def __len__(self) -> int:
        return len(self._sent)

    def items(self) -> Any:
        return self._sent


def test_a_second_token_is_refused_however_the_headers_are_held() -> None:
    with pytest.raises(TokenMalformedError, match="twice"):
        from_headers({**HEADERS, "epochfence-token": "1042-2"})
    with pytest.raises(TokenMalformedError, match="twice"):
        from_headers(TwiceSent(*HEADERS.items(), ("epochfence-token", "1042-3")))
    with pytest.raises(TokenMalformedError):
        from_headers(httpx.Headers([*HEADERS.items(), ("epochfence-token", "1042-2")]))


@pytest.mark.parametrize(
    "sent",
    [
        Carried("", FenceToken(0, 1), "k"),
        Carried("x" * 257, FenceToken(0, 1), "k"),
        Carried("c", FenceToken(-1, 1), "k"),
        Carried("c", FenceToken(0, 0), "k"),
        Carried("c", FenceToken(LARGEST + 1, 1), "k"),
        Carried("c", FenceToken(0, 1), ""),
        Carried("c", FenceToken(0, 1), "x" * 1_025),
        Carried("c", FenceToken(0, 1), "\ud800"),
    ],
    ids=lambda sent: ascii(sent)[:60],
)
def test_a_malformed_token_is_not_sent(sent: Carried) -> None:
    with pytest.raises(TokenMalformedError):
        to_headers(*sent)
    with pytest.raises(TokenMalformedError):
        to_mcp_meta(*sent)


def test_the_errors_are_the_callers_fault() -> None:
    assert issubclass(TokenError, UsageError)
