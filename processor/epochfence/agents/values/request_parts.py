"""Split a call's request into the parts that `calls.equality` hashes. `StoredRequest` describes each.

The model sends `{"order": {"item": "tea", "pin": "7391"}}` to `pay(order, tip=0)`, and `Order` excludes `pin`:

    sent     {"order": {"item": "tea", "pin": "7391"}}
    filled   the same, with "tip": 0
    values   {"order": {"@Order": {"item": "tea", "pin": "7391"}}, "tip": 0}
    hidden   {"order": ["7391"]}
"""

from collections.abc import Collection, Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any

from epochfence.agents.identity.added_objects import ObjectId, find_object_ids
from epochfence.agents.tool_options import FencedTool
from epochfence.agents.values.classes import JSON_SCALARS
from epochfence.agents.values.context_parameters import is_context
from epochfence.agents.values.exclusions import NO_EXCLUSIONS, Exclusions
from epochfence.agents.values.whole_values import OPAQUE, ValueCopier, list_texts
from epochfence.calls.keys.equality import RequestPart

_JSON_TYPES = (*JSON_SCALARS, dict, list)


class RequestParts:
    """`received` has the flattened arguments without framework contexts. `sent` is None unless a model called."""

    def __init__(
        self,
        tool: FencedTool,
        received: Mapping[str, Any],
        unlogged: Collection[str],
        sent: Mapping[str, Any] | None,
        exclusions_by_name: Mapping[str, Exclusions],
    ) -> None:
        self._exclusions_by_name = exclusions_by_name
        self._tool = tool
        self._defaults = tool.parameters.whole_defaults
        self._sent = None if sent is None else _copy_sent(tool, sent)
        self._values = dict(self._defaults)
        self.hidden: dict[str, Any] = {}
        self.added_hidden: dict[str, Any] = {}
        self.added_opaque_names: list[str] = []
        self.object_ids: dict[str, list[ObjectId]] = {}
        self.has_added_logged = False
        self.names_with_hidden_fields: set[str] = set()
        self.has_generated_hidden_values = False
        # With an alias, the names do not tell which parameters the model has set.
        self._has_aliases = self._sent is not None and not self._sent.keys() <= received.keys()
        for name, value in received.items():
            self._add(name, value, is_unlogged=name in unlogged)

    def _add(self, name: str, value: Any, *, is_unlogged: bool) -> None:
        if is_unlogged and self._is_default(name, value):
            self.names_with_hidden_fields.add(name)
            return
        is_added = self._sent is not None and name not in self._sent
        exclusions = self._exclusions_by_name.get(name, NO_EXCLUSIONS)
        copier = ValueCopier(is_from_model=self._sent is not None, exclusions=exclusions)
        copied = copier.copy_hidden(value) if is_unlogged else copier.copy(value)
        if added_hidden := copier.generated_secrets + (copier.hidden if is_added else []):
            self.added_hidden[name] = added_hidden
        has_key = self._tool.key is not None
        if is_added and (copied is OPAQUE or (has_key and copier.hidden_objects)):
            self.added_opaque_names.append(name)
        if has_key and (copied is OPAQUE or copier.hidden_objects):
            self._add_object_ids(name, value if copied is OPAQUE else copier.hidden_objects)
        if is_added and is_unlogged and not self._has_aliases:
            return  # an access token may change with each attempt
        self._values[name] = copied
        # What the model sent may have ended up where the copy does not reach, such as in a private attribute.
        if copier.is_incomplete and (lost := _find_lost_texts((self._sent or {}).get(name), list_texts(copied))):
            self._values[name] = [copied, copier.copy_hidden(lost)]
        if copier.hidden:
            self.hidden[name] = copier.hidden
        if copier.has_hidden_fields and not (is_unlogged and copied is OPAQUE and self._sent is None):
            self.names_with_hidden_fields.add(name)
        self.has_added_logged |= is_added and not self._is_default(name, value)
        self.has_generated_hidden_values |= copier.has_generated_hidden_values

    def _add_object_ids(self, name: str, value: Any) -> None:
        # A callback or a middleware may have put the object among the model's arguments.
        is_from_model = self._sent is not None and self._sent.get(name, OPAQUE) is not OPAQUE
        if not is_from_model and (ids := find_object_ids(value, name)):
            self.object_ids[name] = ids

    def _is_default(self, name: str, value: Any) -> bool:
        defaults = self._tool.defaults
        return name in defaults and (value is defaults[name] or (value == defaults[name]) is True)

    def build(self, instance_tag: str | None, conversation: str | None) -> dict[str, RequestPart]:
        hidden_texts = _list_hidden_texts(self.hidden)
        parts = {"values": RequestPart([self._values, instance_tag], hidden_texts)}
        if self.hidden:
            parts["hidden"] = RequestPart(self.hidden, hidden_texts)
        if self.object_ids:
            texts = {text for ids in self.object_ids.values() for found in ids for text in found.id}
            parts["objects"] = RequestPart(self.object_ids, frozenset(texts))
        if self._sent is None:
            return parts
        parts["sent"] = sent = RequestPart(self._sent, self.find_hidden_texts(self._sent))
        used_defaults = {name: default for name, default in self._defaults.items() if self._values[name] == default}
        if used_defaults.keys() - self._sent.keys():
            parts["filled"] = sent._replace(json=used_defaults | self._sent)
        if self.added_hidden and self._tool.key is not None:
            parts["added"] = RequestPart(self.added_hidden, _list_hidden_texts(self.added_hidden))
        # Calls with the same bytes are not compared, so a key's call from another conversation would not be refused.
        has_uncompared_values = self.added_opaque_names or self.object_ids or self.has_generated_hidden_values
        if self.has_added_logged or (has_uncompared_values and self._tool.key is not None):
            parts["within"] = RequestPart(conversation)
        return parts

    def find_hidden_texts(self, sent: Any) -> frozenset[str]:
        """Return what the log does not show of a model's JSON. A validator may have dropped or hashed a password."""
        hidden_texts = _list_hidden_texts(self.hidden)
        lost = _find_lost_texts(sent, list_texts(self._values) - hidden_texts)
        hidden_and_sent = hidden_texts & list_texts(sent, with_keys=True) if hidden_texts else hidden_texts
        return hidden_and_sent | lost


def _copy_sent(tool: FencedTool, sent: Mapping[str, Any]) -> dict[str, Any]:
    """Copy each argument by itself, since an adapter may have put objects among them that have no JSON."""
    copier = ValueCopier()
    return {
        name: copier.copy(value)
        for name, value in sent.items()
        if name not in tool.contexts and (type(value) in _JSON_TYPES or not is_context(value))
    }


def _find_lost_texts(sent: Any, shown_texts: set[str]) -> set[str]:
    changed = list_texts(sent) - shown_texts
    normalized = set(map(_normalize, shown_texts)) if changed else set()
    return {text for text in changed if _normalize(text) not in normalized}


def _list_hidden_texts(hidden: Mapping[str, Any]) -> frozenset[str]:
    return frozenset(list_texts(list(hidden.values()), with_keys=True) if hidden else ())


def _normalize(text: str) -> object:
    """Undo the usual conversions, so that a "1.50" or " Tea" that the log shows as 1.5 or "tea" is no hidden value."""
    with suppress(ValueError):
        return float(text)
    with suppress(ValueError):
        return datetime.fromisoformat(text)
    return "".join(filter(str.isalnum, text.casefold()))
