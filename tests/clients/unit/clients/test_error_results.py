"""Which returned values are errors, and which of those have a transient cause."""

import json
import os
from dataclasses import dataclass
from subprocess import CompletedProcess

import httpx
import pytest
import requests

from epochfence import is_doubtful_result, is_error_result
from epochfence.clients.tool_errors.error_texts import reports_doubt, reports_gateway_error
from epochfence.clients.tool_errors.returned_errors import is_transient_error_result


@dataclass(slots=True)
class Reply:
    success: bool
    message: str = ""


class LazyRecord:
    def __getattr__(self, name):
        pytest.fail("this would send a request")


def response_of_requests(status):
    response = requests.Response()
    response.status_code = status
    return response


TRANSIENT = [
    *(httpx.Response(status) for status in (401, 403, 408, 429, 500, 503)),
    httpx.Response(502, text="upstream not found"),
    response_of_requests(500),
    httpx.ReadError(""),
    Reply(success=False, message="Read timed out."),
    {"error": "('Connection aborted.', RemoteDisconnected('Remote end closed connection without response'))"},
    {"success": False, "error": ""},
    {"success": False, "error": "ConnectionError"},
    {"ok": False, "error": "ratelimited"},
    {"error": {"code": 503, "message": "try later"}},
    {"object": "error", "status": 429, "request_id": "a"},
    {"status": "error", "content": [{"text": "socket hang up"}]},
    {"content": [{"type": "text", "text": '{"status": 502}'}]},
    [{"type": "text", "text": "Error: fetch failed"}],
    "Error: ",
    "Error: 503 upstream overloaded",
    "❌ Failed to delete the page: 502",
    "Error: getaddrinfo ENOTFOUND api.example",
    "Database error: database is locked",
    "HTTP error 503",
    "An error occurred: [Errno 111] Connection refused",
    'Unable to delete: 500 {"message": "oops"}',
    "Issue deletion failed: Server disconnected without sending a response.",
    "GitLab API error: 429 Too Many Requests",
    "Rate limit exceeded",
    {"error": "Client error '401 Unauthorized' for url 'http://shop.example/1'"},
    "Error: 403 Client Error: Forbidden for url: http://shop.example/1",
    "Failed to delete the page. Please try again later",
    "502 Server Error: Bad Gateway for url: http://shop.example/not_found",
    b"Error: status code 507",
    # `return str(error)`
    "('Connection aborted.', RemoteDisconnected('Remote end closed connection without response'))",
    "HTTPSConnectionPool(host='shop.example', port=443): Read timed out. (read timeout=5)",
    "<urlopen error [Errno 111] Connection refused>",
    "[Errno 104] Connection reset by peer",
    "Server disconnected without sending a response.",
    "timed out",
    *(f"Error: (Caused by ResponseError('too many {status} error responses'))" for status in (429, 503)),
    # A response as text
    {"status": "success", "content": [{"text": "Status Code: 403"}, {"text": "Body: no"}]},
    "<html>\r\n<head><title>502 Bad Gateway</title></head>",
    # Other wrappers and phrases of public toolkits
    [{"error": "Read timed out."}],
    (False, "Error while executing the action: Read timed out."),
    {"result": "Error inputting to sheet: Read timed out.", "content": ""},
    {"successful": False, "message": "ratelimited"},
    {"status": "failed", "reason": "ratelimited"},
    {"data": None, "errors": [{"message": "Internal server error"}]},
    "Function `send` execution timed out, exceeded 5 seconds.",
    "The request timed out.",
    {"status": "exception", "message": "Read timed out."},
    CompletedProcess("curl", 56, stderr=b"curl: (56) Recv failure: Connection reset by peer"),
    "Network error while posting: Connection refused",
    "Exception occured in method : send. Details - Read timed out.",
    "Something went wrong while trying to execute the request. Details: Read timed out.",
]
DEFINITE = [
    *(httpx.Response(status) for status in (400, 404, 409, 410)),
    {"success": False},
    {"success": False, "error": "already cancelled", "title": "502 Bad Gateway", "timeout": 30},
    {"status": 404, "message": "no rate limit rule has this id"},
    "Error: not found",
    "Status Code: 404",
    CompletedProcess("timeout 5 rm a", 1, stderr=""),
    "[Errno 2] No such file or directory: 'a'",
    "Error: booking 503 not found",
    "Error: seat 503 is free",
    "Error: 500 rows are archived",
    "Error: the alert Gateway Timeout already exists",
    "Error: 410 Client Error: Gone for url: http://shop.example:502/status/503/timed-out",
]
SUCCESSES = [
    *(None, False, 500, "", [], {}),
    httpx.Response(204),
    Reply(success=True),
    {"error": None, "seat": 1},
    {"id": 7, "status": 500},
    {"id": 7, "title": "502 Bad Gateway", "content": "Error: it timed out"},
    ["Error: timeout", "another title"],
    *("errors.csv", "error.log was written", "failed_orders", "512 rows deleted", "502 Bad Gateway"),
    *("Created ticket Build failed: main", "Imported 5, failed: 0", "No error: all is well"),
    *("Successfully created issue Build failed: main", "Sent mail Login error: again", "Issue created for error: 7"),
    *("Status Code: 201", "Status: 500 rows were written", "timed out sessions were removed"),
    "<html><head><title>500 best songs</title>",
    [{"error": "timeout"}, {"sent": True}],
    [{"id": 7, "error": "timeout"}],
    (False, "it existed"),
    CompletedProcess("curl", 0, stderr="Error: timed out, retrying"),
    {"id": 7, "status": "failed"},
    {"imported": 5, "errors": ["row 6: timeout"]},
]


def list_forms(value):
    return [value, json.dumps(value), str(value)] if isinstance(value, dict | list) else [value]


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        *((value, (True, True)) for value in TRANSIENT),
        *((value, (True, False)) for value in DEFINITE),
        *((value, (False, False)) for value in SUCCESSES),
    ],
)
def test_a_value_and_its_text_are_judged_alike(value, expected):
    for form in list_forms(value):
        assert (is_error_result(form), is_transient_error_result(form)) == expected


DOUBTFUL = [
    False,
    {"detail": "Not authenticated"},
    {"detail": [{"loc": ["body", "to"], "msg": "field required"}]},
    b'{"detail": "locked"}',
    [{"type": "text", "text": '{"detail": "locked"}'}],
]
BEYOND_DOUBT = [True, 0, 0.0, None, "", "False", [], {}, [False], (0, "sent"), {"id": 7, "detail": "sent"}, os.environb]


@pytest.mark.parametrize("value", DOUBTFUL)
def test_false_and_a_lone_detail_are_doubtful_but_no_errors(value):
    for form in list_forms(value):
        assert (is_doubtful_result(form), is_error_result(form)) == (True, False)


def test_any_other_value_is_doubtful_only_if_it_is_an_error():
    assert all(map(is_doubtful_result, [*TRANSIENT, *DEFINITE]))
    assert not any(map(is_doubtful_result, [*BEYOND_DOUBT, LazyRecord()]))
    assert [value for value in SUCCESSES if is_doubtful_result(value)] == [False]


@pytest.mark.parametrize("echoed", [503, "503", "502 Bad Gateway", "Fix the rate limit", "connection reset at noon"])
def test_an_echoed_argument_is_no_cause(echoed):
    text = f"Error: it is closed: {echoed}"
    assert is_transient_error_result(text)
    assert not is_transient_error_result(text, {"ticket": [echoed]})


def test_an_argument_does_not_hide_a_cause():
    assert is_transient_error_result("Error: HTTP 503", {"seat": 503})
    assert is_transient_error_result("Failed to delete Page not found: HTTP 502", {"title": "Page not found"})


def test_a_request_that_was_turned_away_is_not_in_doubt():
    assert not reports_doubt("ConnectionError: [Errno 111] Connection refused")
    assert not reports_doubt("HTTP 429")
    assert reports_doubt("ConnectionError")


@pytest.mark.parametrize("text", ["Key not found: 503", "Error: 503 not found", "Error: 503 does not exist"])
def test_the_name_of_a_missing_object_is_no_status(text):
    assert not reports_gateway_error(text)


def test_odd_values_are_judged_without_side_effects():
    cyclic = {"error": []}
    cyclic["error"].append(cyclic)
    assert is_error_result(cyclic)
    assert not is_error_result(LazyRecord())
    assert not is_error_result(os.environb)  # a mapping that raises for a str key
    assert not is_error_result("[" * 100_000)
