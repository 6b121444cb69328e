"""A wrong input of `@fenced` or `Fence` is answered with an example of that input."""

import inspect
from contextlib import suppress

import pytest
from structlog.testing import capture_logs

from epochfence import is_error_result
from epochfence.agents import NotDone, fenced, is_refusal
from epochfence.agents.fence_hints import OPTION_EXAMPLES
from epochfence.clients.misuse import warn_of_argument
from epochfence.errors import UsageError
from epochfence.testing import MemoryFence

OPTIONS = [name for name in inspect.signature(fenced).parameters if name != "function"]


def reserve(PARAMETER: int) -> None: ...  # noqa: N803 - the name in the examples


def declare(**options):
    return fenced(**{"undo": lambda undo: None, "resource": lambda args: "seats", **options})(reserve)


def collect_advice(tool_options, fence_options, field="what_to_do"):
    """Make a call and roll it back."""
    warn_of_argument.cache_clear()
    with capture_logs() as events, suppress(NotDone, TypeError):
        book = declare(**tool_options)
        with MemoryFence.start([book], tenant=None, **fence_options) as fence:
            with fence.step("trip", step=1, tool_call_id="a"):
                book(1)
            fence.rollback_blocking("trip")
    return "\n".join(event[field] for event in events if field in event)


@pytest.mark.parametrize("option", OPTIONS)
def test_every_example_is_accepted(option):
    example = eval(OPTION_EXAMPLES[option], globals(), {"is_error_result": is_error_result})
    declare(**{"in_doubt": "finish", "settle": 0, "deferred": False, "before": lambda args: 0, option: example})


@pytest.mark.parametrize("value", [object(), [1], -1])
@pytest.mark.parametrize("option", OPTIONS)
def test_a_wrong_value_gets_an_example_of_its_own_option(option, value):
    with pytest.raises((UsageError, TypeError), match=rf"\b{option}=\S"):
        declare(**{"in_doubt": "finish", option: value})


@pytest.mark.parametrize("error", [TypeError, ConnectionError])
@pytest.mark.parametrize("option", ["resource", "before", "labels", "refused", "undo"])
def test_a_failed_callback_is_logged_with_its_line(option, error):
    errors = [error]

    def fail_once(value):
        if errors:
            raise errors.pop()

    assert "in fail_once" in collect_advice({option: fail_once, "timeout": 1, "settle": 0}, {}, field="at")


@pytest.mark.parametrize(
    ("option", "wrong", "right"),
    [
        ("settle", True, 1),
        ("no_effect", lambda: True, is_refusal),
        ("idempotent", "false", False),
        ("idempotent", "PARAMETER", True),
        ("was", "reserve_seat, hold", ["reserve_seat", "hold"]),
    ],
)
def test_a_tool_option_that_would_be_misread_is_refused(option, wrong, right):
    with pytest.raises(UsageError, match=f"{option}="):
        declare(**{option: wrong}, deferred=False)
    assert not collect_advice({option: right, "deferred": False}, {})


@pytest.mark.parametrize(
    ("option", "wrong", "right"),
    [("show_errors", "false", True), ("journal", "file:a", "a"), ("wait_timeout_ms", "5s", 5000.0)],
)
def test_a_fence_option_that_would_be_misread_is_refused(option, wrong, right, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(UsageError, match=f"{option}="):
        collect_advice({}, {option: wrong})
    assert not collect_advice({}, {option: right})
