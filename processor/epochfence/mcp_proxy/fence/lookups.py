"""Decides from a lookup's answer whether a call has taken effect. No I/O.

Suppose the response to `create_ticket("A1")` is lost. The proxy then calls the configured *lookup*, `get_ticket("A1")`.
A real ticket may contain "not found", and a server may use any language, so only the config's `lookup_absent` can say
that the effect is absent. Anything doubtful is UNKNOWN.
"""

import re
from enum import Enum, auto
from typing import Any, NamedTuple

from epochfence.clients.tool_errors.error_texts import begins_like_failure, reports_gateway_error
from epochfence.mcp_proxy.fence.server_errors import (
    find_undeclared_error,
    get_answer_text,
    get_error_text,
    is_protocol_error,
    is_round,
)
from epochfence.mcp_proxy.json_paths import parse_result_json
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
        return get_error_text(self.response) or get_answer_text(self.response)

    @property
    def is_unavailable(self) -> bool:
        """Whether the answer reports a fault such as a rate limit, which says nothing of the object."""
        if self.has_failed and reports_gateway_error(self.text, self.arguments):
            return True
        error = find_undeclared_error(self.response._replace(is_declared_error=False))
        return error is not None and error.is_transient(self.arguments)

    @property
    def has_failed(self) -> bool:
        """Whether the response is an error, or reads like one: some servers answer "Error: busy" as a success."""
        # A record may begin with an empty error field, as in `{"error": null, "id": "A1"}`.
        data = parse_result_json(self.response.result)
        starts_with_empty_field = isinstance(data, dict) and not next(iter(data.values()), None)
        starts_with_failure_word = begins_like_failure(re.sub(r"^\W+", "", self.text))
        return self.is_error or (starts_with_failure_word and not starts_with_empty_field)


def classify_lookup(absent_pattern: str, lookup: LookupExchange) -> Evidence:
    response = lookup.response
    if is_protocol_error(response) or response.is_lost or is_round(response):
        return Evidence.UNKNOWN
    if lookup.is_unavailable:
        return Evidence.UNKNOWN
    if not matches(absent_pattern, lookup.text, if_slow=True):  # certainly no match
        return Evidence.UNKNOWN if lookup.has_failed else Evidence.PRESENT
    # If only a part of an ordinary answer matches, that part could be the content of a real record.
    is_absent = matches(absent_pattern, lookup.text, fullmatch=not lookup.is_error)
    return Evidence.ABSENT if is_absent else Evidence.UNKNOWN
