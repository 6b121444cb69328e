"""What the log stores of a request, and which logged calls count as equal."""

import json

import pytest

from epochfence.calls import ledgers
from epochfence.calls.ledgers.request_metadata import RequestView
from epochfence.conventions.arguments import NO_REQUEST, StoredRequest, are_equal_logged_calls, needs_key, parse_request


def logged(**digests):
    return json.dumps({"@types": {"@request": {"scheme": "sha", **digests}}}).encode()


@pytest.mark.parametrize("arguments", [None, b"{}", b'"@request" 1', b'["@request"]', b'{"@types": {"@request": 1}}'])
def test_any_other_arguments_have_no_digests(arguments):
    assert parse_request(arguments) == NO_REQUEST


@pytest.mark.parametrize(
    ("first", "second", "is_equal"),
    [
        (b"seat 12", b"seat 12", True),
        (b"seat 12", b"seat 14", False),
        (logged(sent="a", values="1"), logged(sent="a", values="2"), True),
        (logged(sent="a", values="1"), logged(sent="b", values="2"), False),
        (logged(sent="a", values="1", within="x"), logged(sent="a", values="2", within="y"), False),
        (logged(sent="a", values="1", within="x"), logged(sent="b", values="1", within="y"), True),
    ],
)
def test_calls_are_equal_by_their_json_or_their_values(first, second, is_equal):
    assert are_equal_logged_calls(first, second) is is_equal


def test_only_the_id_of_a_key_needs_one():
    assert list(filter(needs_key, ["", "sha", "scrypt", "key-1a2b"])) == ["key-1a2b"]


def test_a_changed_call_is_read_as_it_was_written():
    entry = ledgers.ChangedCall("changed/1", StoredRequest("sha", sent="a"))
    assert entry.request.to_json() == {"scheme": "sha", "sent": "a"}
    assert ledgers.changed_calls("step/1", "pay").parse(entry.to_fields()) == entry


def test_an_undo_in_doubt_is_read_as_it_was_written():
    assert ledgers.undos_in_doubt("pay").parse({"call": "a", "incarnation": 7}) == ledgers.UndoInDoubt("a", 7)


def test_only_a_settling_lease_has_a_new_field():
    earlier = {"key": "k", "done": 1, "doubt_until_ms": 0}
    assert not ledgers.UndoLeaseEntry.from_fields(earlier).is_settling
    assert ledgers.UndoLeaseEntry("k", 1, is_settling=True).to_fields() == earlier | {"settling": True}


def test_a_request_of_another_tool_is_not_top_level():
    requests = [{}, {"path": [], "direct": True}, {"path": [], "direct": False}, {"outer": "trip"}]
    assert [RequestView(fields).is_top_level for fields in requests] == [True, True, False, False]
