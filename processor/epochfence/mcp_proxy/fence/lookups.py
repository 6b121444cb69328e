"""Decide from a server's free-form response whether an object exists.

Suppose the response to `create_ticket("A1")` is lost. To learn whether it took effect, the MCP proxy calls the
configured *lookup* tool, `get_ticket("A1")`. Keywords alone cannot interpret the response: a real ticket may contain
"not found", and a server may use any language. So the proxy takes up to two steps:

1. `classify_by_config` applies the user's `lookup_absent` pattern, if there is one.
2. If that does not decide, the proxy also looks up a random name. This *control* shows how the server reports a missing
   object, and `classify_by_control` compares the two responses.

A wrong guess could repeat a write or leave one behind, so anything doubtful is UNKNOWN.
"""

import json
import re
from enum import Enum, auto
from typing import Any, NamedTuple

from epochfence.clients.tool_errors.error_texts import (
    BARE_NOT_FOUND,
    NOT_FOUND_SENTENCE,
    begins_like_failure,
    reports_gateway_error,
)
from epochfence.mcp_proxy.fence.not_found_patterns import build_message_pattern, looks_like_not_found
from epochfence.mcp_proxy.fence.server_errors import find_undeclared_error, get_error_text, never_ran
from epochfence.mcp_proxy.json_paths import get_result_text
from epochfence.mcp_proxy.patterns import matches
from epochfence.mcp_proxy.transport.messages import ServerResponse


class Evidence(Enum):
    PRESENT = auto()
    ABSENT = auto()
    UNKNOWN = auto()


class LookupExchange(NamedTuple):
    arguments: dict[str, Any]
    response: ServerResponse

    @property
    def is_error(self) -> bool:
        return get_error_text(self.response) is not None

    @property
    def text(self) -> str:
        result = self.response.result
        text = get_error_text(self.response) or get_result_text(result)
        return text or json.dumps(result.get("structuredContent") or _get_media_parts(result))

    @property
    def data(self) -> Any:
        try:
            parsed = json.loads(self.text)
        except (ValueError, RecursionError):
            return None
        return parsed if isinstance(parsed, dict | list) else None

    @property
    def is_unavailable(self) -> bool:
        """Whether the answer reports a fault such as a rate limit, which says nothing of the object."""
        if self.has_failed and reports_gateway_error(self.text, self.arguments):
            return True
        error = find_undeclared_error(self.response._replace(is_declared_error=False))
        return error is not None and error.is_transient(self.arguments)

    @property
    def starts_with_failure_word(self) -> bool:
        return begins_like_failure(re.sub(r"^\W+", "", self.text))

    @property
    def has_failed(self) -> bool:
        """Whether the response is an error, or reads like one: some servers answer "Error: busy" as a success."""
        # A record may begin with an empty error field, as in `{"error": null, "id": "A1"}`.
        starts_with_empty_field = isinstance(self.data, dict) and not next(iter(self.data.values()), None)
        return self.is_error or (self.starts_with_failure_word and not starts_with_empty_field)

    def consists_of(self, pattern: str) -> bool:
        """Whether the entire text matches `pattern`, ignoring punctuation and echoed arguments."""
        text = self.text
        for value in self.arguments.values():
            text = re.sub(rf"(?<!\w){re.escape(str(value))}(?!\w)", " ", text)
        words = re.findall(r"\w+", text) or re.findall(r"\w+", self.text)
        return matches(pattern, " ".join(words), fullmatch=True)

    @property
    def is_empty_or_not_found(self) -> bool:
        """Whether the response is nothing but a message such as "Ticket A1 not found", or JSON with empty values.

        This is strict enough to support ABSENT. `looks_like_not_found`, a keyword search, only casts doubt on PRESENT.
        """
        is_empty = self.data is not None and not self.is_error and _is_empty(self.data)
        return is_empty or self.consists_of(BARE_NOT_FOUND) or self.consists_of(NOT_FOUND_SENTENCE)

    def matches_control(self, control: "LookupExchange") -> bool:
        """Whether both responses are equal, ignoring echoed arguments and, outside JSON, numbers."""
        expected = control.text
        for name, fake_value in control.arguments.items():
            expected = expected.replace(str(fake_value), str(self.arguments[name]))
        pattern = build_message_pattern(expected, {}, any_number=control.data is None)
        return self.is_error == control.is_error and matches(pattern, self.text, fullmatch=True)


def classify_by_config(absent_pattern: str | None, lookup: LookupExchange) -> Evidence | None:
    """Classify a response by the configured `lookup_absent` pattern. Return None if a control is needed."""
    response = lookup.response
    if never_ran(response) or response.is_lost or response.result.get("resultType") == "input_required":
        return Evidence.UNKNOWN
    if lookup.is_unavailable:
        return Evidence.UNKNOWN
    if absent_pattern is None:
        return None
    text = get_error_text(response) or get_result_text(response.result)
    if not matches(absent_pattern, text, if_slow=True):  # certainly no match
        return Evidence.UNKNOWN if lookup.has_failed else Evidence.PRESENT
    if not matches(absent_pattern, text):  # the line above only hit the CPU limit
        return Evidence.UNKNOWN
    if lookup.is_error or matches(absent_pattern, text, fullmatch=True):
        return Evidence.ABSENT
    return None  # only part of a successful response matches, and that part could be the content of a real record


def classify_by_control(
    lookup: LookupExchange, control: LookupExchange | None, *, matches_absent_pattern: bool
) -> Evidence:
    """Classify a response by comparing it with `control`, the response for a name that does not exist.

    `control` is None if no argument can be randomized. `matches_absent_pattern`: `lookup_absent` matches in part.
    """
    if control is not None and control.is_unavailable and matches_absent_pattern:
        return Evidence.UNKNOWN
    # A control that failed for another reason, such as a rate limit, does not show what "missing" looks like.
    if control is None or control.is_unavailable or (control.is_error and not looks_like_not_found(control.text)):
        return _classify_without_control(lookup, matches_absent_pattern=matches_absent_pattern)
    if lookup.matches_control(control):
        if control.text == lookup.text and _control_mentions_real_name(lookup, control):
            return Evidence.PRESENT
        # Equal responses alone do not prove absence: the server may reply "try again later" to both.
        return Evidence.ABSENT if matches_absent_pattern or lookup.is_empty_or_not_found else Evidence.UNKNOWN
    if lookup.is_error or matches_absent_pattern or lookup.starts_with_failure_word:
        return Evidence.UNKNOWN
    return Evidence.PRESENT if _looks_like_record(lookup, control) else Evidence.UNKNOWN


def _looks_like_record(lookup: LookupExchange, control: LookupExchange) -> bool:
    """Whether a response that differs from the control's is an object, rather than another way to say "missing"."""
    if lookup.data is None:
        return not looks_like_not_found(lookup.text)
    has_content = _get_shape(lookup.data) != _get_shape(control.data) and not _is_empty(lookup.data)
    # The random name may be that of a container. If the control gets "No such folder" and the lookup gets
    # `{"files": [], "page": 1}`, they differ only because the real folder exists.
    may_be_empty_listing = control.data is None and "[]" in lookup.text
    if may_be_empty_listing:
        return has_content and all(str(name) in lookup.text for name in lookup.arguments.values())
    return has_content


def _classify_without_control(lookup: LookupExchange, *, matches_absent_pattern: bool) -> Evidence:
    """Without a control, only a bare "not found" or the configured pattern proves absence."""
    if matches_absent_pattern or lookup.consists_of(BARE_NOT_FOUND):
        return Evidence.ABSENT
    if lookup.has_failed or lookup.is_empty_or_not_found or looks_like_not_found(lookup.text):
        return Evidence.UNKNOWN
    return Evidence.PRESENT


def _control_mentions_real_name(lookup: LookupExchange, control: LookupExchange) -> bool:
    """Detect the object in the response of a tool that ignores its argument and, for example, lists all tickets.

    The control request did not contain the real name, so a server that returns it must have stored it. Numeric names do
    not count, since a number can appear by coincidence.
    """
    names = [str(value) for key, value in lookup.arguments.items() if control.arguments[key] != value]
    if control.is_error or (control.data is None and control.is_empty_or_not_found):
        return False
    return any(not name.isdigit() and re.search(rf"(?<!\w){re.escape(name)}(?!\w)", control.text) for name in names)


def _get_media_parts(result: dict[str, Any]) -> list[Any]:
    return [part for part in result.get("content") or [] if part != {"type": "text", "text": ""}]


def _is_empty(data: Any) -> bool:
    return all(map(_is_empty, data.values())) if isinstance(data, dict) else not data


def _get_shape(data: Any) -> Any:
    """Reduce JSON to its keys and whether each value is empty, so that request ids and timestamps are ignored."""
    return {name: _get_shape(value) for name, value in data.items()} if isinstance(data, dict) else bool(data)
