"""`epochfence doctor`: read-only health checks for a Kafka cluster or a SQLite log.

`run_checks` collects the findings of the `check_*` functions, here and in the sibling modules, into one report. A
cluster is sampled twice, because stalled partitions and hanging transactions only show over time.
"""

import json
import shutil
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from confluent_kafka.admin import AdminClient

from epochfence.engine.hot_path import get_hot_path_mode
from epochfence.engine.kafka.ownership import get_owned_partitions
from epochfence.engine.process.status_server import parse_worker_address
from epochfence.errors import LogError, UsageError
from epochfence.log.file.database import TOPICS, LogFile
from epochfence.log.file.file_system_checks import validate_log_path
from epochfence.log.file.paths import is_file_address, resolve_log_path, to_file_address
from epochfence.log.file.starting import fetch_processor_pid
from epochfence.log.interface import TopicFacts
from epochfence.log.kafka.acls_by_role import GROUP, TOPIC
from epochfence.log.kafka.extra_partitions import find_extra_partitions
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.open_transactions import OpenTransaction
from epochfence.log.kafka.options import group_offsets_config, reader_config
from epochfence.log.kafka.reader import KafkaHistory
from epochfence.log.kafka.topic_facts import fetch_topic_metadata
from epochfence.log.kafka.topic_requirements import TopicRequirements
from epochfence.operations.consumer_group_lag import (
    InputPlace,
    Offsets,
    describe_group,
    examine_deleted,
    examine_lag,
    examine_members,
    offsets_of,
    slot_of,
)
from epochfence.operations.doctor_cluster_health import (
    call_places,
    examine_cluster,
    input_places,
    refuse_missing_rights,
)
from epochfence.operations.doctor_cluster_requirements import examine_needs
from epochfence.operations.doctor_findings import Diagnosis, DiagnosisKind, Examination, Severity
from epochfence.operations.doctor_open_transactions import (
    examine_held_back,
    examine_transactions,
    open_transactions,
)
from epochfence.operations.doctor_rejected_inputs import examine_rejected_inputs
from epochfence.operations.doctor_waiting_calls import examine_waiting_calls
from epochfence.settings import Settings
from epochfence.system.clock import wall_clock_ms

APART_S = 3.0
"""Longer than a commit takes. `commit_interval_ms` is added to it."""
_HTTP_TIMEOUT_S = 5.0
_SEARCHED_BYTES = 100 << 20
"""An integrity check reads every page, which takes under a second up to this size."""
_LITTLE_ROOM_BYTES = 256 << 20


def examine(settings: Settings, bootstrap: str, *, whole_file: bool = False) -> Examination:
    """Run all checks. A large SQLite file is only checked for corruption if `whole_file` is set.

    Raises ClusterError if no broker responds, UsageError for invalid settings or a missing file, and LogError if the
    file cannot be opened. A missing ACL raises AccessError, because partial checks could overlook a problem.
    """
    examination = Examination(bootstrap, {"hot_path": get_hot_path_mode()})
    if is_file_address(bootstrap):
        _examine_file(settings, resolve_log_path(bootstrap), examination, whole_file)
        return examination
    admin = open_admin(settings, bootstrap)
    # Called for validation only: an invalid setting should raise rather than become a finding.
    TopicRequirements.from_settings(settings)
    has_coordinators = examine_needs(admin, settings, bootstrap, examination)
    is_fit = examination.well
    refuse_missing_rights(admin, "operator", settings.topic_prefix, (TOPIC, GROUP) if has_coordinators else (TOPIC,))
    examine_cluster(admin, settings, bootstrap, examination)
    examination.add(_registry(settings))
    if not has_coordinators:
        return examination
    try:
        facts = fetch_topic_metadata(admin, reader_config(settings, bootstrap), settings.topic_prefix, reject_copy=True)
    except LogError as error:
        examination.add([Diagnosis(Severity.CRITICAL, DiagnosisKind.COPY, "topics", str(error))])
        return examination
    except UsageError:
        # Missing topics or partitions are already reported, and the remaining checks need them.
        if is_fit:
            sentence = "its brokers show no obstacle for a processor. The other checks need the topics"
            examination.add([Diagnosis(Severity.NOTE, DiagnosisKind.NOT_EXAMINED, "cluster", sentence)])
        return examination
    examination.facts["partition_count"] = facts.partition_count
    _examine_twice(admin, settings, bootstrap, facts, examination)
    return examination


def _examine_twice(
    admin: AdminClient, settings: Settings, bootstrap: str, facts: TopicFacts, examination: Examination
) -> None:
    """Sample offsets and open transactions twice, then check the consumer group, its lag and the pending calls."""
    group = f"{settings.topic_prefix}processor"
    prefix = settings.topic_prefix
    inputs = input_places(facts.partition_count, prefix)
    places = call_places(facts.partition_count, prefix)
    apart_s = APART_S + settings.commit_interval_ms / 1000
    offsets_config = group_offsets_config(settings, bootstrap, stable=False)
    before = offsets_of(admin, offsets_config, inputs)
    open_before, why_not = open_transactions(settings, bootstrap, places)
    time.sleep(apart_s)
    after = offsets_of(admin, offsets_config, inputs)
    open_after: list[OpenTransaction] = []
    if why_not is None:
        open_after, why_not = open_transactions(settings, bootstrap, places)
    described = describe_group(admin, group)
    examination.facts["group"] = {
        "name": group,
        "state": described.state.name,
        "members": {
            slot_of(member): get_owned_partitions(facts, member.assignment.topic_partitions)
            for member in described.members
        },
    }
    examination.facts["lag"] = [_lag_json(place, offsets) for place, offsets in sorted(after.items())]
    examination.facts["transactions"] = [transaction._asdict() for transaction in open_after]
    # If partitions were added later, the assignor splits the inputs, and only `tool-calls` determines ownership.
    if find_extra_partitions(admin, facts):
        inputs = [place for place in inputs if place.topic == facts.input_topics[0]]
    examination.add(examine_members(group, described, inputs))
    examination.add(examine_deleted(after))
    if described.members:
        examination.add(examine_lag(before, after, apart_s, _record_finder(admin, settings, bootstrap)))
    examination.add(examine_transactions(open_before, open_after, after))
    if why_not is not None:
        examination.add(examine_held_back(before, after, apart_s, why_not))
    slots = {slot_of(member) for member in described.members}
    examination.add(_not_ready(settings, slots))
    examination.add(examine_waiting_calls(settings, bootstrap, wall_clock_ms()))
    examination.add(examine_rejected_inputs(settings, bootstrap, wall_clock_ms()))


def _lag_json(place: InputPlace, offsets: Offsets) -> dict[str, Any]:
    return {
        "topic": place[0],
        "partition": place[1],
        **offsets._asdict(),
        "lag": offsets.lag,
        "held_back": offsets.held_back,
    }


def _record_finder(admin: AdminClient, settings: Settings, bootstrap: str) -> Any:
    """Return a function that tests whether an offset range contains a committed record."""

    def has_record(topic: str, number: int, start: int, end: int) -> bool:
        history = KafkaHistory(number, admin, reader_config(settings, bootstrap))
        return next(iter(history.read(topic, start, end)), None) is not None

    return has_record


# ---- HTTP checks -----------------------------------------------------------------------------------------------------


def _registry(settings: Settings) -> Iterator[Diagnosis]:
    for url in filter(None, (settings.schema_registry_url or "").split(",")):
        shown = url.rpartition("@")[2].removeprefix("http://").removeprefix("https://")
        why = _why_silent(url.strip().rstrip("/") + "/schemas/types")
        if why is not None:
            sentence = f"the schema registry does not answer ({why}), and events that need it wait: start it"
            yield Diagnosis(Severity.CRITICAL, DiagnosisKind.REGISTRY, shown, sentence)


def _why_silent(url: str) -> str | None:
    """Return why the URL is unavailable, or None. A 4xx counts as available, since no credentials are sent."""
    scheme, _, rest = url.partition("://")
    try:
        with urllib.request.urlopen(f"{scheme}://{rest.rpartition('@')[2]}", timeout=_HTTP_TIMEOUT_S):
            return None
    except urllib.error.HTTPError as error:
        if error.code < 500:
            return None
        return f"HTTP {error.code}"
    except (OSError, ValueError) as error:
        return _reason(error)


def _reason(error: OSError | ValueError) -> str:
    return str(error.reason if isinstance(error, urllib.error.URLError) else error)


def _not_ready(settings: Settings, slots: set[str]) -> Iterator[Diagnosis]:
    """Query /ready on each local worker, if `metrics_address` is set explicitly.

    `slots` holds the group members' names, which have the form `<settings.slot>-<worker number>`.
    """
    if "metrics_address" not in settings.model_fields_set or not settings.metrics_address:
        return
    ours = {slot.rpartition("-")[2] for slot in slots if slot.rpartition("-")[0] == settings.slot}
    for worker in sorted(int(number) for number in ours if number.isdigit()) or [0]:
        host, port = parse_worker_address(settings.metrics_address, worker)
        if port == 0:
            # The workers listen on ephemeral ports, which cannot be discovered from here.
            return
        about = f"slot {settings.slot}-{worker} at {host}:{port}"
        if ":" in host:
            host = f"[{host}]"  # IPv6
        sentence, throttled = _ready_says(f"http://{host}:{port}/ready")
        if sentence is not None:
            yield Diagnosis(Severity.CRITICAL, DiagnosisKind.NOT_READY, about, sentence)
        for client in throttled:
            sentence = f"a quota throttles its {client}, so decisions come later: ask for a higher {client}_byte_rate"
            yield Diagnosis(Severity.WARNING, DiagnosisKind.QUOTA, about, sentence)


def _ready_says(url: str) -> tuple[str | None, list[str]]:
    """Return (why the worker is not ready or None, its Kafka clients that are throttled by a quota)."""
    try:
        with urllib.request.urlopen(url, timeout=_HTTP_TIMEOUT_S) as answer:
            return None, _listed(answer.read(65_536), "throttled")
    except urllib.error.HTTPError as error:
        body = error.read(65_536)
        why = "; ".join(_listed(body, "why")) or f"HTTP {error.code}"
        return f"it is not ready ({why}): see its log", _listed(body, "throttled")
    except (OSError, ValueError) as error:
        return f"it does not answer ({_reason(error)}): check that it runs, and that metrics_address is right", []


def _listed(body: bytes, field: str) -> list[str]:
    try:
        return [str(item) for item in json.loads(body)[field]]
    except (ValueError, KeyError, TypeError):
        return []


# ---- SQLite checks ---------------------------------------------------------------------------------------------------


def _examine_file(settings: Settings, path: Path, examination: Examination, whole: bool) -> None:
    with LogFile(path, prefix=settings.topic_prefix) as log:
        examination.facts["file"] = {
            "bytes": path.stat().st_size,
            "free_bytes": shutil.disk_usage(path.parent).free,
            "processor": fetch_processor_pid(path),
            "records": {
                topic: sum(log.end_offset(topic, n) for n in range(log.topic_metadata.partition_count))
                for topic in TOPICS
            },
        }
        examination.add(_place(path, examination.facts["file"]["free_bytes"]))
        is_searched = whole or path.stat().st_size <= _SEARCHED_BYTES
        if not is_searched:
            sentence = "it is large, so it was not searched for damage: `epochfence doctor --whole-file` does that"
            examination.add([Diagnosis(Severity.NOTE, DiagnosisKind.NOT_EXAMINED, str(path), sentence)])
        damage = log.check_integrity() if is_searched else ""
        if damage:
            sentence = f"SQLite finds damage ({damage}): restore it from a copy, or export what can be read"
            examination.add([Diagnosis(Severity.CRITICAL, DiagnosisKind.FILE, str(path), sentence)])
            return
    examination.add(examine_waiting_calls(settings, to_file_address(path), wall_clock_ms()))
    examination.add(examine_rejected_inputs(settings, to_file_address(path), wall_clock_ms()))


def _place(path: Path, free_bytes: int) -> Iterator[Diagnosis]:
    try:
        validate_log_path(path)
    except UsageError as error:
        yield Diagnosis(Severity.CRITICAL, DiagnosisKind.FILE, str(path), str(error))
    if free_bytes < _LITTLE_ROOM_BYTES:
        sentence = (
            f"its disk has {free_bytes >> 20:,} MiB left, and the log grows: make room, or run `epochfence archive`"
        )
        yield Diagnosis(Severity.WARNING, DiagnosisKind.FILE, str(path), sentence)
