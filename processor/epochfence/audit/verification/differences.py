"""Describes how a logged value differs from the recomputed one, and adds such findings to a verification report."""

from collections.abc import Sequence
from dataclasses import fields
from typing import Any

from epochfence.audit.verification.findings import FieldDifference, Finding, FindingKind, Proof
from epochfence.log.interface import TopicFacts
from epochfence.protocol.decisions import Chain, Decision, Dispatch
from epochfence.protocol.events import Input
from epochfence.text.formatting import ellipsize

_MAX_VALUE_CHARS = 200
_NESTED_FIELDS: dict[type, tuple[str, ...]] = {
    Dispatch: tuple(field.name for field in fields(Dispatch)),
    Input: tuple(field.name for field in fields(Input)),
    Chain: Chain._fields,
}


def find_first_difference(names: Sequence[str], logged: object, computed: object) -> FieldDifference:
    """Return the first field that differs, descending into nested records. At least one must differ."""
    name = next(name for name in names if getattr(logged, name) != getattr(computed, name))
    logged_value = getattr(logged, name)
    computed_value = getattr(computed, name)
    for nested_type, nested_names in _NESTED_FIELDS.items():
        if isinstance(logged_value, nested_type) and isinstance(computed_value, nested_type):
            nested = find_first_difference(nested_names, logged_value, computed_value)
            return nested._replace(field=f"{name}.{nested.field}")
    return describe_difference(name, logged_value, computed_value)


def describe_difference(name: str, logged: object, computed: object) -> FieldDifference:
    """Format two unequal values. If they print alike, such as payloads of equal length, prefix one with "other"."""
    logged_text = format_field_value(name, logged)
    computed_text = format_field_value(name, computed)
    prefix = "other " if logged_text == computed_text else ""
    return FieldDifference(name, logged_text, prefix + computed_text)


def format_field_value(name: str, value: Any) -> str:
    """Format a value briefly. Payloads are shown only by their length."""
    if value is None:
        return "null"
    if isinstance(value, bytes):
        is_hash = "digest" in name or "chain" in name or name == "first_ok_execution"
        return value.hex() if is_hash else f"{len(value)} bytes"
    if isinstance(value, Dispatch):
        return f"{value.action} of epoch {value.epoch}"
    return ellipsize(str(value), _MAX_VALUE_CHARS)


class PartitionFindings:
    """Adds the findings of one partition to a report."""

    def __init__(self, report: Proof, topic_metadata: TopicFacts, partition: int) -> None:
        self._report = report
        self._topic_metadata = topic_metadata
        self._partition = partition

    def add(
        self,
        kind: FindingKind,
        offset: int | None,
        decision: Decision | None,
        detail: str,
        field: str | None = None,
        logged: str | None = None,
        computed: str | None = None,
    ) -> None:
        """Report a fault in a record of `decisions`, or in the whole topic."""
        topic = self._topic_metadata.decisions_topic
        call_id = None if decision is None else decision.call_id
        seq = None if decision is None else decision.seq
        self._report.add(Finding(kind, topic, self._partition, offset, call_id, detail, seq, field, logged, computed))

    def add_for_table(
        self, call_id: str | None, detail: str, field: str | None, logged: object, computed: object
    ) -> None:
        topic = self._topic_metadata.table_topic
        diff = {} if field is None else describe_difference(field, logged, computed)._asdict()
        self._report.add(Finding(FindingKind.TABLE, topic, self._partition, None, call_id, detail, **diff))
