"""`doctor` checks that a cluster has the Kafka features the processor needs. They work before the topics exist."""

import time
from collections.abc import Iterator, Mapping

from confluent_kafka import KafkaError
from confluent_kafka.admin import AdminClient

from epochfence.errors import AccessError, UsageError
from epochfence.log.kafka.admin_requests import RESPONSE_TIMEOUT_S, call_kafka, failed_with
from epochfence.log.kafka.broker_requirements import VERIFICATION_SETTING, fetch_broker_settings, find_broker_faults
from epochfence.log.kafka.group_requests import describe_group
from epochfence.log.kafka.open_transactions import CannotAskError, Quota, TransactionInspector
from epochfence.log.kafka.topic_requirements import TopicRequirements
from epochfence.log.kafka.topic_setup import validate_topic_creation
from epochfence.operations.diagnostics.findings import Diagnosis, DiagnosisKind, DoctorReport, Severity
from epochfence.settings import Settings

_REQUIRED_APIS = {
    22: (0, "transactions"),  # InitProducerId
    24: (0, "transactions"),  # AddPartitionsToTxn
    26: (0, "transactions"),  # EndTxn
    28: (3, "offsets in a transaction"),  # TxnOffsetCommit
    11: (5, "static members of a group"),  # JoinGroup
    3: (10, "ids of topics"),  # Metadata
}
"""Kafka API key -> (minimum version, the feature that needs it)."""
_COORDINATOR_TIMEOUT_S = 5.0
"""A new cluster needs time to create `__transaction_state` on the first coordinator lookup."""
_MAX_QUOTAS_SHOWN = 5


def check_requirements(admin: AdminClient, settings: Settings, bootstrap: str, report: DoctorReport) -> bool:
    """Add findings to `report`, and return whether the group and transaction checks can run."""
    config_by_broker = fetch_broker_settings(admin)
    topics = call_kafka(f"list the topics at {bootstrap}", lambda: admin.list_topics(timeout=RESPONSE_TIMEOUT_S)).topics
    faults = list(find_broker_faults(config_by_broker, settings, topics))
    for fault in faults:
        report.add([Diagnosis(Severity.CRITICAL, DiagnosisKind.BROKER, f"broker {fault.broker}", fault.message)])
    if not all(VERIFICATION_SETTING in values for values in config_by_broker.values()):
        message = (
            f"{VERIFICATION_SETTING} is not known, because the brokers do not show it to this user. It must be true, "
            "which is the default from Kafka 3.6 on"
        )
        report.add([Diagnosis(Severity.NOTE, DiagnosisKind.NOT_EXAMINED, "brokers", message)])
    report.add(_check_topic_creation(admin, settings, bootstrap))
    if any(fault.is_fatal for fault in faults):
        return False
    try:
        with TransactionInspector(settings, bootstrap) as inspector:
            quotas = inspector.fetch_quotas()
            report.add(check_quotas(quotas, str(settings.kafka.get("client.id", "rdkafka"))))
            # Prefer a broker that returned its config, since it is known to respond.
            broker = max(config_by_broker, key=lambda broker_id: bool(config_by_broker[broker_id]))
            max_versions = inspector.fetch_max_api_versions(broker)
            findings = list(check_api_versions(max_versions)) or list(_check_coordinators(admin, settings, inspector))
    except CannotAskError as error:
        message = f"its support for transactions and its quotas could not be checked ({error})"
        report.add([Diagnosis(Severity.NOTE, DiagnosisKind.NOT_EXAMINED, "cluster", message)])
        return True
    report.add(findings)
    return not findings


def _check_topic_creation(admin: AdminClient, settings: Settings, bootstrap: str) -> Iterator[Diagnosis]:
    try:
        validate_topic_creation(admin, settings.topic_prefix, bootstrap, TopicRequirements.from_settings(settings))
    except AccessError:  # another principal presumably creates the topics
        return
    except UsageError as error:
        message = f"`epochfence topics apply` would fail: {error}"
        yield Diagnosis(Severity.CRITICAL, DiagnosisKind.TOPIC, "topics", message)


def check_api_versions(max_versions: Mapping[int, int]) -> Iterator[Diagnosis]:
    """Report unsupported features. `max_versions` maps each API key to the highest version the broker supports."""
    missing = {feature for key, (version, feature) in _REQUIRED_APIS.items() if max_versions.get(key, -1) < version}
    for feature in sorted(missing):
        consequence = "no new log can be created" if feature == "ids of topics" else "no processor can work"
        message = f"it does not support {feature}, so {consequence} on it: use another cluster or service tier"
        yield Diagnosis(Severity.CRITICAL, DiagnosisKind.BROKER, "cluster", message)


def _check_coordinators(admin: AdminClient, settings: Settings, inspector: TransactionInspector) -> Iterator[Diagnosis]:
    deadline = time.monotonic() + _COORDINATOR_TIMEOUT_S
    while not inspector.has_coordinator():
        if time.monotonic() > deadline:
            yield _diagnose_missing_coordinator("transactions", "__transaction_state", "transaction.state.log")
            break
        time.sleep(0.2)
    group = f"{settings.topic_prefix}processor"
    future = describe_group(admin, group, _COORDINATOR_TIMEOUT_S)
    if any(failed_with(future, code) for code in (KafkaError._TIMED_OUT, KafkaError.COORDINATOR_NOT_AVAILABLE)):
        yield _diagnose_missing_coordinator("groups", "__consumer_offsets", "offsets.topic")


def _diagnose_missing_coordinator(kind: str, topic: str, setting_prefix: str) -> Diagnosis:
    message = (
        f"the cluster has no coordinator for {kind}, so no processor can start: check that its brokers run, and that "
        f"there are at least as many as {setting_prefix}.replication.factor"
    )
    return Diagnosis(Severity.CRITICAL, DiagnosisKind.INTERNAL_TOPIC, topic, message)


def check_quotas(quotas: list[Quota], client_id: str) -> Iterator[Diagnosis]:
    """Report quotas that may apply to the processor. Its principal is unknown, so any user's quota qualifies."""
    applicable = [
        quota for quota in quotas if "ip" not in quota.entity and quota.entity.get("client-id") in (None, client_id)
    ]
    # Default quotas, which name no user or client, come first.
    for quota in sorted(applicable, key=lambda quota: any(quota.entity.values()))[:_MAX_QUOTAS_SHOWN]:
        subject = ", ".join(f"{kind} {name}" if name else f"every {kind}" for kind, name in quota.entity.items())
        limits = ", ".join(f"{name} is {value:,.0f}" for name, value in sorted(quota.limits.items()))
        message = f"{limits}. If this quota applies to the processor, it limits its throughput"
        yield Diagnosis(Severity.NOTE, DiagnosisKind.QUOTA, subject, message)
