"""Reads the answer of a `lookup` as evidence: the effect is present, absent or unknown.

Words alone decide nothing, because a record may contain "not found", and a server may say it in any language. So the
proxy also looks up a made-up name. That *control* shows how this server answers when there is nothing.

1. Absent: the answer matches the control, and it is nothing but a notice or an empty result.
2. Present: the answer differs from the control, or names the thing even in the control, and cannot be a notice.
3. Anything else is unknown, and the call is escalated.

The config's `lookup_absent` replaces these rules, unless it matches only a part of a successful answer.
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
    """What is known about an effect."""

    PRESENT = auto()
    ABSENT = auto()
    UNKNOWN = auto()


class Lookup(NamedTuple):
    """One call of the lookup tool."""

    arguments: dict[str, Any]
    answer: ServerAnswer

    @property
    def is_error(self) -> bool:
        """Whether the server has marked the answer as an error."""
        return error_of(self.answer) is not None

    @property
    def text(self) -> str:
        """The answer's error, its text, or else its data as JSON."""
        result = self.answer.result
        return error_of(self.answer) or text_of(result) or json.dumps(result.get("structuredContent") or _media(result))

    @property
    def data(self) -> Any:
        """The text as a JSON object or list. None for any other text."""
        try:
            parsed = json.loads(self.text)
        except (ValueError, RecursionError):
            return None
        return parsed if isinstance(parsed, dict | list) else None

    def is_only(self, notice: str) -> bool:
        """Whether the answer has no more than these words, apart from punctuation and the names that were asked for."""
        text = self.text
        for value in self.arguments.values():
            text = re.sub(rf"(?<!\w){re.escape(str(value))}(?!\w)", " ", text)
        return matches(notice, " ".join(re.findall(r"\w+", text) or re.findall(r"\w+", self.text)), whole=True)

    @property
    def reads_as_nothing(self) -> bool:
        """Whether the whole answer is a notice such as "Ticket A1 not found", or JSON without a value."""
        is_empty = self.data is not None and not self.is_error and _is_empty(self.data)
        return is_empty or self.is_only(_BARE_NOTICE) or self.is_only(_NOTICE)

    def is_like(self, control: "Lookup") -> bool:
        """Whether both answers are equal, apart from the names that were asked for and from numbers in prose."""
        expected = control.text
        for name, made_up in control.arguments.items():
            expected = expected.replace(str(made_up), str(self.arguments[name]))
        pattern = pattern_for(expected, {}, any_number=control.data is None)
        return self.is_error == control.is_error and matches(pattern, self.text, whole=True)


def declared_evidence(absent: str | None, lookup: Lookup) -> Evidence | None:
    """The evidence that needs no control, or None. `absent` is the config's `lookup_absent`."""
    answer = lookup.answer
    if never_ran(answer) or answer.is_lost or answer.result.get("resultType") == "input_required":
        return Evidence.UNKNOWN
    if absent is None:
        return None
    text = error_of(answer) or text_of(answer.result)
    if not matches(absent, text, if_slow=True):
        return Evidence.UNKNOWN if lookup.is_error else Evidence.PRESENT
    if not matches(absent, text):  # the pattern is too slow
        return Evidence.UNKNOWN
    if lookup.is_error or matches(absent, text, whole=True):
        return Evidence.ABSENT
    return None


def compared_evidence(lookup: Lookup, control: Lookup | None, *, matches_config: bool) -> Evidence:
    """The evidence by the module's rules. `control` is None if no name can be made up, as for a list."""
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
        if control.data is None and "[]" in lookup.text:  # it may be an empty page of a folder that the control lacks
            is_a_record &= all(str(name) in lookup.text for name in lookup.arguments.values())
    else:
        is_a_record = not says_nothing_is_there(lookup.text)
    return Evidence.PRESENT if is_a_record else Evidence.UNKNOWN


def _without_control(lookup: Lookup, *, matches_config: bool) -> Evidence:
    """Without a control, a notice must be bare, or the config must declare it."""
    if matches_config or lookup.is_only(_BARE_NOTICE):
        return Evidence.ABSENT
    if lookup.is_error or lookup.reads_as_nothing or says_nothing_is_there(lookup.text):
        return Evidence.UNKNOWN
    return Evidence.PRESENT


def _names_the_thing(lookup: Lookup, control: Lookup) -> bool:
    """Whether the control's answer has the real name. It was not asked for that, so the server has stored it."""
    names = [str(value) for key, value in lookup.arguments.items() if control.arguments[key] != value]
    if control.is_error or (control.data is None and control.reads_as_nothing):
        return False
    return any(not name.isdigit() and re.search(rf"(?<!\w){re.escape(name)}(?!\w)", control.text) for name in names)


def _media(result: dict[str, Any]) -> list[Any]:
    """The parts of a result that are no text, such as images."""
    return [part for part in result.get("content") or [] if part != {"type": "text", "text": ""}]


def _is_empty(data: Any) -> bool:
    return all(map(_is_empty, data.values())) if isinstance(data, dict) else not data


def _shape(data: Any) -> Any:
    """The fields of a JSON value, and whether each is empty. Request ids and times do not change it."""
    if isinstance(data, dict):
        return {name: _shape(value) for name, value in data.items()}
    return bool(data)
