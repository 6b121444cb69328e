"""Classifies the response of a `lookup` tool, which checks whether a call with a lost result took effect.

Keywords are unreliable: a record may contain "not found", and a server may use any language. So after
`get_ticket("A1")`, the proxy also looks up a random name. This *control* shows how the server reports a missing object.

1. Absent: the response matches the control's, and is just a not-found message or an empty result.
2. Present: it differs from the control's and cannot be a not-found message, or even the control's mentions "A1".
3. Unknown: anything else. The call is escalated to an operator.

A configured `lookup_absent` pattern overrides these rules, unless it matches only part of a successful response.
"""

import json
import re
from enum import Enum, auto
from typing import Any, NamedTuple

from epochfence.mcp_proxy.fence.server_errors import error_of, never_ran
from epochfence.mcp_proxy.fence.server_wording import pattern_for, says_nothing_is_there
from epochfence.mcp_proxy.json_paths import text_of
from epochfence.mcp_proxy.patterns import matches
from epochfence.mcp_proxy.transport.messages import ServerAnswer

_FAILURE = r"(?i)\A\W*(error|failed|cannot|could not)\b"
_BARE_NOTICE = r"(?i)(not[ _]?found|null|nil|none|undefined)?"
_NOTICE = r"(?i)(\w+ ){0,7}(not[ _]?found|(does not|doesn t) exist|no such|no (\w+ ){1,2}found|no results?)( \w+){0,4}"


class Evidence(Enum):
    PRESENT = auto()
    ABSENT = auto()
    UNKNOWN = auto()


class Lookup(NamedTuple):
    arguments: dict[str, Any]
    answer: ServerAnswer

    @property
    def is_error(self) -> bool:
        return error_of(self.answer) is not None

    @property
    def text(self) -> str:
        """The error message, the result's text, or else its data as JSON."""
        result = self.answer.result
        return error_of(self.answer) or text_of(result) or json.dumps(result.get("structuredContent") or _media(result))

    @property
    def data(self) -> Any:
        """The text parsed as a JSON object or array, or None."""
        try:
            parsed = json.loads(self.text)
        except (ValueError, RecursionError):
            return None
        return parsed if isinstance(parsed, dict | list) else None

    def is_only(self, notice: str) -> bool:
        """Whether the entire text matches `pattern`, ignoring punctuation and echoed arguments."""
        text = self.text
        for value in self.arguments.values():
            text = re.sub(rf"(?<!\w){re.escape(str(value))}(?!\w)", " ", text)
        return matches(notice, " ".join(re.findall(r"\w+", text) or re.findall(r"\w+", self.text)), whole=True)

    @property
    def reads_as_nothing(self) -> bool:
        """True for a message such as "Ticket A1 not found", and for JSON with only empty values."""
        is_empty = self.data is not None and not self.is_error and _is_empty(self.data)
        return is_empty or self.is_only(_BARE_NOTICE) or self.is_only(_NOTICE)

    def is_like(self, control: "Lookup") -> bool:
        """Whether both responses are equal, ignoring echoed arguments and, outside JSON, numbers."""
        expected = control.text
        for name, made_up in control.arguments.items():
            expected = expected.replace(str(made_up), str(self.arguments[name]))
        pattern = pattern_for(expected, {}, any_number=control.data is None)
        return self.is_error == control.is_error and matches(pattern, self.text, whole=True)


def declared_evidence(absent: str | None, lookup: Lookup) -> Evidence | None:
    """Classify a response by the configured `lookup_absent` pattern. Return None if a control is needed."""
    answer = lookup.answer
    if never_ran(answer) or answer.is_lost or answer.result.get("resultType") == "input_required":
        return Evidence.UNKNOWN
    if absent is None:
        return None
    text = error_of(answer) or text_of(answer.result)
    if not matches(absent, text, if_slow=True):
        return Evidence.UNKNOWN if lookup.is_error else Evidence.PRESENT
    # The two matches disagree only if the pattern timed out.
    if not matches(absent, text):
        return Evidence.UNKNOWN
    if lookup.is_error or matches(absent, text, whole=True):
        return Evidence.ABSENT
    return None


def compared_evidence(lookup: Lookup, control: Lookup | None, *, matches_config: bool) -> Evidence:
    """Apply the rules in the module docstring. `control` is None if no argument can be randomized."""
    if control is None or (control.is_error and not says_nothing_is_there(control.text)):
        return _without_control(lookup, matches_config=matches_config)
    if lookup.is_like(control):
        if control.text == lookup.text and _names_the_thing(lookup, control):
            return Evidence.PRESENT
        if matches_config or lookup.reads_as_nothing:
            return Evidence.ABSENT
        return Evidence.UNKNOWN
    if lookup.is_error or matches_config or matches(_FAILURE, lookup.text):
        return Evidence.UNKNOWN
    if lookup.data is not None:
        is_a_record = _shape(lookup.data) != _shape(control.data) and not _is_empty(lookup.data)
        # This may be an empty listing of a container that exists, whereas the control's container does not.
        if control.data is None and "[]" in lookup.text:
            is_a_record &= all(str(name) in lookup.text for name in lookup.arguments.values())
    else:
        is_a_record = not says_nothing_is_there(lookup.text)
    return Evidence.PRESENT if is_a_record else Evidence.UNKNOWN


def _without_control(lookup: Lookup, *, matches_config: bool) -> Evidence:
    """Without a control, only a bare "not found" or the configured pattern proves absence."""
    if matches_config or lookup.is_only(_BARE_NOTICE):
        return Evidence.ABSENT
    if lookup.is_error or lookup.reads_as_nothing or says_nothing_is_there(lookup.text):
        return Evidence.UNKNOWN
    return Evidence.PRESENT


def _names_the_thing(lookup: Lookup, control: Lookup) -> bool:
    """The control request did not contain the real name, so a server that returns it must have stored it."""
    names = [str(value) for key, value in lookup.arguments.items() if control.arguments[key] != value]
    if control.is_error or (control.data is None and control.reads_as_nothing):
        return False
    return any(not name.isdigit() and re.search(rf"(?<!\w){re.escape(name)}(?!\w)", control.text) for name in names)


def _media(result: dict[str, Any]) -> list[Any]:
    return [part for part in result.get("content") or [] if part != {"type": "text", "text": ""}]


def _is_empty(data: Any) -> bool:
    return all(map(_is_empty, data.values())) if isinstance(data, dict) else not data


def _shape(data: Any) -> Any:
    """Reduce JSON to its keys and whether each value is empty, so that request ids and timestamps are ignored."""
    if isinstance(data, dict):
        return {name: _shape(value) for name, value in data.items()}
    return bool(data)
