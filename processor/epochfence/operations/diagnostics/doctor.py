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
from http.client import HTTPException
from pathlib import Path
from typing import Any

from confluent_kafka.admin import AdminClient

from epochfence.engine.hot_path import get_hot_path_mode
from epochfence.engine.kafka.ownership import get_owned_partitions
from epochfence.engine.process.status_server import parse_worker_address
from epochfence.errors import LogError, UsageError
from epochfence.log.file.database import TOPICS, DamagedFileError, LogFile
from epochfence.log.file.file_system_checks import validate_log_path
from epochfence.log.file.paths import is_file_address, resolve_log_path, to_file_address
from epochfence.log.file.processor_launcher import fetch_processor_pid
from epochfence.log.interface import TopicLayout
from epochfence.log.kafka.acls_by_role import GROUP, TOPIC
from epochfence.log.kafka.extra_partitions import find_extra_partitions
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.open_transactions import OpenTransaction
from epochfence.log.kafka.options import group_offsets_config, reader_config
from epochfence.log.kafka.reader import KafkaHistory
from epochfence.log.kafka.topic_metadata import fetch_topic_metadata
from epochfence.log.kafka.topic_requirements import TopicRequirements
from epochfence.operations.consumer_group_lag import (
    InputOffsets,
    check_deleted_inputs,
    check_lag,
    check_members,
    fetch_group_description,
    fetch_input_offsets,
    get_member_name,
)
from epochfence.operations.diagnostics import absent_workers, cluster_health, open_transactions
from epochfence.operations.diagnostics.cluster_requirements import check_requirements
from epochfence.operations.diagnostics.findings import Diagnosis, DiagnosisKind, DoctorReport, Severity
from epochfence.operations.diagnostics.keyring import check_keyring
from epochfence.operations.diagnostics.publisher_shards import check_shards
from epochfence.operations.diagnostics.rejected_inputs import check_rejected_inputs
from epochfence.operations.diagnostics.waiting_calls import check_waiting_calls
from epochfence.settings import Settings
from epochfence.system.clock import wall_clock_ms

SAMPLE_INTERVAL_S = 3.0  # longer than a commit takes
_HTTP_TIMEOUT_S = 5.0
_MAX_RESPONSE_BYTES = 64 << 10
_INTEGRITY_CHECK_MAX_BYTES = 100 << 20  # the check reads every page, which takes under a second up to this size
_LOW_DISK_SPACE_BYTES = 256 << 20


def run_checks(settings: Settings, bootstrap: str, *, whole_file: bool = False) -> DoctorReport:
    """Run all checks. A large SQLite file, or a large table on Kafka, is only read whole if `whole_file` is set.

    Raises ClusterError if no broker responds, UsageError for invalid settings or a missing file, and LogError if the
    file cannot be opened. A missing ACL raises AccessError, because partial checks could overlook a problem.
    """
    report = DoctorReport(bootstrap, {"hot_path": get_hot_path_mode()})  # whether the engine is compiled
    if is_file_address(bootstrap):
        path = resolve_log_path(bootstrap)
        with LogFile(path, prefix=settings.topic_prefix) as log:
            try:
                _check_file(settings, log, report, whole_file)
                report.add(check_keyring(settings, bootstrap, whole_log=whole_file))
            except DamagedFileError as error:
                report.add([Diagnosis(Severity.CRITICAL, DiagnosisKind.FILE, str(path), str(error))])
        return report
    admin = open_admin(settings, bootstrap)
    TopicRequirements.from_settings(settings)  # so that an invalid setting raises, instead of becoming a finding
    can_check_group = check_requirements(admin, settings, bootstrap, report)
    meets_requirements = report.is_healthy
    resource_types = (TOPIC, GROUP) if can_check_group else (TOPIC,)
    cluster_health.require_acls(admin, "operator", settings.topic_prefix, resource_types)
    cluster_health.check_cluster(admin, settings, bootstrap, report)
    report.add(_check_schema_registry(settings))
    if not can_check_group:
        return report
    try:
        config = reader_config(settings, bootstrap)
        topic_metadata = fetch_topic_metadata(admin, config, settings.topic_prefix, reject_copy=True)
    except LogError as error:  # `decisions` is a copy of another topic
        report.add([Diagnosis(Severity.CRITICAL, DiagnosisKind.COPY, "topics", str(error))])
        return report
    except UsageError:
        # Missing topics or partitions are already reported, and the remaining checks need them.
        if meets_requirements:
            message = "no broker problem was found. The remaining checks were skipped because they need the topics"
            report.add([Diagnosis(Severity.NOTE, DiagnosisKind.NOT_EXAMINED, "cluster", message)])
        return report
    report.details["partition_count"] = topic_metadata.partition_count
    _check_processing(admin, settings, bootstrap, topic_metadata, report, whole_table=whole_file)
    report.add(check_keyring(settings, bootstrap, whole_log=whole_file))
    report.add(check_shards(admin, settings, bootstrap, topic_metadata.partition_count))
    return report


def _check_processing(
    admin: AdminClient,
    settings: Settings,
    bootstrap: str,
    topic_metadata: TopicLayout,
    report: DoctorReport,
    *,
    whole_table: bool,
) -> None:
    """Sample offsets and open transactions twice, then check the consumer group, its lag and the pending calls."""

    def has_record(topic: str, partition: int, start: int, end: int) -> bool:
        history = KafkaHistory(partition, admin, reader_config(settings, bootstrap))
        return next(iter(history.read(topic, start, end)), None) is not None

    prefix = settings.topic_prefix
    group = f"{prefix}processor"
    # The processor reads the input topics. The call topics also include the two that it writes.
    inputs = cluster_health.list_input_partitions(topic_metadata.partition_count, prefix)
    call_partitions = cluster_health.list_call_partitions(topic_metadata.partition_count, prefix)
    interval_s = SAMPLE_INTERVAL_S + settings.commit_interval_ms / 1000
    offsets_config = group_offsets_config(settings, bootstrap, stable=False)  # do not wait for open transactions
    before = fetch_input_offsets(admin, offsets_config, inputs)
    open_before, listing_error = open_transactions.fetch_open_transactions(settings, bootstrap, call_partitions)
    time.sleep(interval_s)
    after = fetch_input_offsets(admin, offsets_config, inputs)
    open_after: list[OpenTransaction] = []
    if listing_error is None:
        open_after, listing_error = open_transactions.fetch_open_transactions(settings, bootstrap, call_partitions)
    description = fetch_group_description(admin, group)

    partitions_by_member = {
        get_member_name(member): get_owned_partitions(topic_metadata, member.assignment.topic_partitions)
        for member in description.members
    }
    report.details["group"] = {"name": group, "state": description.state.name, "members": partitions_by_member}
    report.details["lag"] = [_lag_to_json(*tp, offsets) for tp, offsets in sorted(after.items())]
    report.details["transactions"] = [transaction._asdict() for transaction in open_after]
    # If partitions were added later, the assignor splits the inputs, and only `tool-calls` determines ownership.
    if find_extra_partitions(admin, topic_metadata):
        inputs = [tp for tp in inputs if tp.topic == topic_metadata.input_topics[0]]
    report.add(check_members(group, description, inputs))
    report.add(check_deleted_inputs(after))
    expected_slots = absent_workers.list_expected_slots(description.members)
    if description.members:
        recent_slots = absent_workers.fetch_recent_slots(settings, bootstrap) if listing_error is None else set()
        report.add(absent_workers.check_absent_workers(partitions_by_member, expected_slots, recent_slots))
        report.add(check_lag(before, after, interval_s, has_record))
    report.add(open_transactions.check_transactions(open_before, open_after, after))
    if listing_error is not None:
        report.add(open_transactions.check_stable_offsets(before, after, interval_s, listing_error))
    report.add(_check_readiness(settings, expected_slots.union(partitions_by_member)))
    report.add(check_waiting_calls(settings, bootstrap, wall_clock_ms(), whole_table=whole_table))
    report.add(check_rejected_inputs(settings, bootstrap, wall_clock_ms()))


def _lag_to_json(topic: str, partition: int, offsets: InputOffsets) -> dict[str, Any]:
    derived = {"lag": offsets.lag, "held_back": offsets.held_back}
    return {"topic": topic, "partition": partition, **offsets._asdict(), **derived}


# ---- HTTP checks -----------------------------------------------------------------------------------------------------


def _check_schema_registry(settings: Settings) -> Iterator[Diagnosis]:
    for url in filter(None, (settings.schema_registry_url or "").split(",")):
        display_url = url.strip().rpartition("@")[2].removeprefix("http://").removeprefix("https://")
        reason = _probe_url(url.strip().rstrip("/") + "/schemas/types")
        if reason is not None:
            message = (
                f"the schema registry is unavailable ({reason}), so events that need it are blocked: check that it is "
                "running, and that schema_registry_url is correct"
            )
            yield Diagnosis(Severity.CRITICAL, DiagnosisKind.REGISTRY, display_url, message)


def _probe_url(url: str) -> str | None:
    """Return why the URL is unavailable, or None. A 4xx counts as available, since no credentials are sent."""
    scheme, _, rest = url.partition("://")
    try:
        with urllib.request.urlopen(f"{scheme}://{rest.rpartition('@')[2]}", timeout=_HTTP_TIMEOUT_S):
            return None
    except urllib.error.HTTPError as error:
        return None if error.code < 500 else f"HTTP {error.code}"
    except (OSError, ValueError, HTTPException) as error:
        return _describe_error(error)


def _describe_error(error: Exception) -> str:
    return str(error.reason if isinstance(error, urllib.error.URLError) else error)


def _check_readiness(settings: Settings, slots: set[str]) -> Iterator[Diagnosis]:
    """Query /ready on each local worker, if `metrics_address` is set explicitly.

    `slots` holds the workers' names, which have the form `<settings.slot>-<worker number>`.
    """
    if "metrics_address" not in settings.model_fields_set or not settings.metrics_address:
        return
    worker_ids = {slot.rpartition("-")[2] for slot in slots if slot.rpartition("-")[0] == settings.slot}
    for worker in sorted(int(worker_id) for worker_id in worker_ids if worker_id.isdigit()) or [0]:
        host, port = parse_worker_address(settings.metrics_address, worker)
        if port == 0:  # the workers listen on ephemeral ports, which cannot be discovered from here
            return
        subject = f"slot {settings.slot}-{worker} at {host}:{port}"
        if ":" in host:
            host = f"[{host}]"  # IPv6
        message, throttled = _fetch_readiness(f"http://{host}:{port}/ready")
        if message is not None:
            yield Diagnosis(Severity.CRITICAL, DiagnosisKind.NOT_READY, subject, message)
        for client in throttled:
            message = f"a quota throttles its {client}, so decisions are delayed: raise its {client}_byte_rate"
            yield Diagnosis(Severity.WARNING, DiagnosisKind.QUOTA, subject, message)


def _fetch_readiness(url: str) -> tuple[str | None, list[str]]:
    """Return (why the worker is not ready or None, its Kafka clients that are throttled by a quota)."""
    try:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))  # the worker is on this machine
        with opener.open(url, timeout=_HTTP_TIMEOUT_S) as response:
            return None, _parse_list_field(response.read(_MAX_RESPONSE_BYTES), "throttled")
    except urllib.error.HTTPError as error:
        try:
            body = error.read(_MAX_RESPONSE_BYTES)
        except (OSError, HTTPException):
            body = b""
        reason = "; ".join(_parse_list_field(body, "why")) or f"HTTP {error.code}"
        return f"it is not ready ({reason}): see its log", _parse_list_field(body, "throttled")
    except (OSError, ValueError, HTTPException) as error:
        reason = _describe_error(error)
        return f"it is not responding ({reason}): check that it is running, and that metrics_address is correct", []


def _parse_list_field(body: bytes, field: str) -> list[str]:
    try:
        return [str(item) for item in json.loads(body)[field]]
    except (ValueError, KeyError, TypeError):
        return []


# ---- SQLite checks ---------------------------------------------------------------------------------------------------


def _check_file(settings: Settings, log: LogFile, report: DoctorReport, whole_file: bool) -> None:
    path = log.path
    partitions = range(log.topic_metadata.partition_count)
    report.details["file"] = {
        "bytes": path.stat().st_size,
        "free_bytes": shutil.disk_usage(path.parent).free,
        "processor": fetch_processor_pid(path),
        "records": {topic: sum(log.end_offset(topic, partition) for partition in partitions) for topic in TOPICS},
    }
    report.add(_check_file_system(path, report.details["file"]["free_bytes"]))
    if not whole_file and path.stat().st_size > _INTEGRITY_CHECK_MAX_BYTES:
        message = "the integrity check was skipped because the file is large: run `epochfence doctor --whole-file`"
        report.add([Diagnosis(Severity.NOTE, DiagnosisKind.NOT_EXAMINED, str(path), message)])
    elif corruption := log.check_integrity():
        message = (
            f"SQLite reports corruption ({corruption}): restore a backup, or try `epochfence audit export DIR` to "
            "save what is readable"
        )
        report.add([Diagnosis(Severity.CRITICAL, DiagnosisKind.FILE, str(path), message)])
        return
    report.add(check_waiting_calls(settings, to_file_address(path), wall_clock_ms()))
    report.add(check_rejected_inputs(settings, to_file_address(path), wall_clock_ms()))


def _check_file_system(path: Path, free_bytes: int) -> Iterator[Diagnosis]:
    try:
        validate_log_path(path)
    except UsageError as error:
        yield Diagnosis(Severity.CRITICAL, DiagnosisKind.FILE, str(path), str(error))
    if free_bytes < _LOW_DISK_SPACE_BYTES:
        message = f"its disk has {free_bytes >> 20:,} MiB left: free some space, or run `epochfence archive`"
        yield Diagnosis(Severity.WARNING, DiagnosisKind.FILE, str(path), message)
