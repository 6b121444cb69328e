"""Refuses a client's option whose wrong value would raise no error, such as a filter that matches nothing."""

from collections.abc import Callable, Container, Iterable, Mapping
from numbers import Number
from typing import Any, NamedTuple

from epochfence.errors import UsageError
from epochfence.system.introspection import accepts_arguments, is_mock

Predicate = Callable[[Any], bool]


class OptionRule(NamedTuple):
    accepts: Predicate
    expected: str
    example: str
    allows_none: bool = True


def _is_a(*classes: type) -> Predicate:
    return lambda value: isinstance(value, classes)


def _has_any(*attributes: str) -> Predicate:
    return lambda value: not isinstance(value, type) and any(hasattr(value, name) for name in attributes)


def _takes(count: int) -> Predicate:
    return lambda value: callable(value) and accepts_arguments(value, count)


def _is_names(value: object) -> bool:
    if isinstance(value, list | tuple | set | frozenset):  # reading another iterable could exhaust it
        return all(isinstance(item, str | None) for item in value)
    return isinstance(value, Iterable | Container) and not isinstance(value, str | bytes)


def _is_offsets(value: object) -> bool:
    return isinstance(value, Mapping) and all(isinstance(item, Number) for item in (*value, *value.values()))


def _is_duration(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and 0 <= value < float("inf")


def _is_timestamp_ms(value: Any) -> bool:
    return hasattr(value, "__float__") and not 1e9 < value < 1e10  # in seconds, that range is the years 2001 to 2286


_BACKOFF = OptionRule(_is_a(Number), "a number of milliseconds", "500", allows_none=False)  # unused until an undo fails
_TIMESTAMP = OptionRule(_is_timestamp_ms, "milliseconds since 1970", "int(moment.timestamp() * 1000)")
_FLAG = OptionRule(_is_a(int), "True or False", "True")

_RULES = {
    "asynchronous_standby": OptionRule(
        lambda value: value in ("refuse", "accept"), '"refuse" or "accept"', '"refuse"', allows_none=False
    ),
    "call_ids": OptionRule(_is_names, "a set of strings", '{"order/42"}'),
    "dispatched_tools": OptionRule(_is_names, "a set of tool names", '{"ship"}'),
    "events": OptionRule(_is_a(Container), "a set", "{EventType.RESULT}"),
    "idempotent": OptionRule(_is_names, "a list of tool names", '["ship"]', allows_none=False),
    "is_ours": OptionRule(_takes(1), "a function of one argument", "lambda call_id: call_id in local_ids"),
    "occurred_at_ms": _TIMESTAMP,
    "old_dispatches": _FLAG,
    "on_attention": OptionRule(_takes(1), "a function of one argument", "lambda story: print(story)"),
    "orphaned_effect": _FLAG,
    "policy": OptionRule(_has_any("backoff_ms"), "a call's policy in the planner's Terms, and none here", "None"),
    "reasons": OptionRule(_is_a(Container), "a set", "{Reason.STALE_EPOCH}"),
    "retry_first_ms": _BACKOFF,
    "retry_max_ms": _BACKOFF,
    "runner": OptionRule(_is_a(str), "one name", '"gateway"', allows_none=False),
    "settle_ms": OptionRule(_is_duration, "0 or more milliseconds, or None if the undo is final", "10_000"),
    "since_ms": _TIMESTAMP,
    "start": OptionRule(_is_offsets, "None for the beginning, or offsets by partition number", "{0: 42}"),
    "statuses": OptionRule(_is_a(Container), "a set", "{Status.COMPENSATING}"),
    "tool": OptionRule(_is_a(str), "the name of one tool", '"ship"'),
    "unknown_tools": OptionRule(
        lambda value: value in ("leave", "fail"), '"leave" or "fail"', '"leave"', allows_none=False
    ),
    "unsettled": _FLAG,
    "until_ms": _TIMESTAMP,
    "verdicts": OptionRule(_is_a(Container), "a set", "{Verdict.COMMIT}"),
}


def check_options(**values: object) -> None:
    """Raise UsageError for a value that breaks its option's rule. Only its type is named, because it may be secret."""
    for name, value in values.items():
        rule = _RULES[name]
        is_valid = rule.allows_none if value is None else is_mock(value) or rule.accepts(value)
        if not is_valid:
            actual = f"(the class {value.__name__})" if isinstance(value, type) else f"of type {type(value).__name__}"
            raise UsageError(f"invalid {name} {actual}: pass {rule.expected}, as in {name}={rule.example}")
