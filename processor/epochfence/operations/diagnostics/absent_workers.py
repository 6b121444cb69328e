"""Find workers that are outside the processors' group, as one is while its store fails.

The others take its partitions, so the group looks whole. Kafka has two traces of it:

1. Its siblings' client id says how many workers their processor has. Then it is certainly missing.
2. Its transactional id stays for a week. So does that of a worker that was removed on purpose.
"""

import re
from collections.abc import Collection, Iterable, Iterator

from confluent_kafka.admin import MemberDescription

from epochfence.engine.process.supervisor import parse_worker_count
from epochfence.log.kafka.open_transactions import CannotAskError, TransactionInspector
from epochfence.log.topics import publisher_id
from epochfence.operations.diagnostics.findings import Diagnosis, DiagnosisKind, Severity
from epochfence.settings import Settings


def list_expected_slots(members: Iterable[MemberDescription]) -> set[str]:
    """Return the slots of all workers of the members' processors."""
    slots = set()
    for member in members:
        name, _, _ = (member.group_instance_id or "").rpartition("-")
        if name:
            slots |= {f"{name}-{index}" for index in range(parse_worker_count(member.client_id))}
    return slots


def fetch_recent_slots(settings: Settings, bootstrap: str) -> set[str]:
    """Return the slots that have a transactional id, or none if the cluster does not list them."""
    try:
        with TransactionInspector(settings, bootstrap) as inspector:
            names = inspector.list_transactional_ids()
    except CannotAskError:
        return set()
    names = [name for name in names if not name.startswith(publisher_id(settings.topic_prefix, ""))]
    matches = (re.fullmatch(rf"{re.escape(settings.topic_prefix)}(.+-\d+)", name) for name in names)
    return {match[1] for match in matches if match}


def check_absent_workers(members: Collection[str], expected: set[str], recent: set[str]) -> Iterator[Diagnosis]:
    for slot in sorted(expected.difference(members)):
        message = "its processor runs, but this worker is outside the group: see its /ready and the processor's log"
        yield Diagnosis(Severity.WARNING, DiagnosisKind.ABSENT_WORKER, f"slot {slot}", message)
    if others := sorted(recent.difference(members, expected)):
        message = "has run lately, and is outside the group. Unless you have stopped it, see its /ready and its log"
        yield Diagnosis(Severity.NOTE, DiagnosisKind.ABSENT_WORKER, f"slot {', '.join(others)}", message)
