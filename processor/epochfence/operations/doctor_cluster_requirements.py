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
from epochfence.operations.doctor_findings import Diagnosis, DiagnosisKind, Examination, Severity
from epochfence.settings import Settings

_NEEDED_REQUESTS = {
    22: (0, "transactions"),  # InitProducerId
    24: (0, "transactions"),  # AddPartitionsToTxn
    26: (0, "transactions"),  # EndTxn
    28: (3, "offsets in a transaction"),  # TxnOffsetCommit
    11: (5, "static members of a group"),  # JoinGroup
    3: (10, "ids of topics"),  # Metadata
}
"""Kafka API key -> (minimum version, the feature that needs it)."""
_COORDINATOR_WITHIN_S = 5.0
"""A new cluster needs time to create `__transaction_state` on the first coordinator lookup."""
_SHOWN_QUOTAS = 5


def examine_needs(admin: AdminClient, settings: Settings, bootstrap: str, examination: Examination) -> bool:
    """Add findings to `report`, and return whether the group and transaction checks can run."""
    shown = fetch_broker_settings(admin)
    topics = call_kafka(f"list the topics at {bootstrap}", lambda: admin.list_topics(timeout=RESPONSE_TIMEOUT_S)).topics
    faults = list(find_broker_faults(shown, settings, topics))
    examination.add(Diagnosis(Severity.CRITICAL, DiagnosisKind.BROKER, f"broker {f.broker}", f.message) for f in faults)
    if not all(VERIFICATION_SETTING in values for values in shown.values()):
        sentence = (
            f"{VERIFICATION_SETTING} is not known, because the brokers do not show it to this user. It must be true, which is "
            "the default from Kafka 3.6 on"
        )
        examination.add([Diagnosis(Severity.NOTE, DiagnosisKind.NOT_EXAMINED, "brokers", sentence)])
    examination.add(_refused_topics(admin, settings, bootstrap))
    if any(fault.is_fatal for fault in faults):
        return False
    try:
        with TransactionInspector(settings, bootstrap) as witness:
            quotas = witness.fetch_quotas()
            examination.add(examine_quotas(quotas, str(settings.kafka.get("client.id", "rdkafka"))))
            # Prefer a broker that returned its config, since it is known to respond.
            newest = witness.fetch_max_api_versions(max(shown, key=lambda number: bool(shown[number])))
            lacks = list(examine_requests(newest)) or list(_coordinators(admin, settings, witness))
    except CannotAskError as error:
        sentence = f"its support for transactions and its quotas could not be checked ({error})"
        examination.add([Diagnosis(Severity.NOTE, DiagnosisKind.NOT_EXAMINED, "cluster", sentence)])
        return True
    examination.add(lacks)
    return not lacks


def _refused_topics(admin: AdminClient, settings: Settings, bootstrap: str) -> Iterator[Diagnosis]:
    try:
        validate_topic_creation(admin, settings.topic_prefix, bootstrap, TopicRequirements.from_settings(settings))
    except AccessError:
        # The topics are presumably created by another principal.
        return
    except UsageError as error:
        yield Diagnosis(
            Severity.CRITICAL, DiagnosisKind.TOPIC, "topics", f"`epochfence topics apply` would fail: {error}"
        )


def examine_requests(newest: Mapping[int, int]) -> Iterator[Diagnosis]:
    """Report unsupported features. `max_versions` maps each API key to the highest version the broker supports."""
    lacking = {purpose for key, (version, purpose) in _NEEDED_REQUESTS.items() if newest.get(key, -1) < version}
    for purpose in sorted(lacking):
        effect = "no new log can be created" if purpose == "ids of topics" else "no processor can work"
        sentence = f"it does not offer {purpose}, so {effect} on it: use another cluster or service tier"
        yield Diagnosis(Severity.CRITICAL, DiagnosisKind.BROKER, "cluster", sentence)


def _coordinators(admin: AdminClient, settings: Settings, witness: TransactionInspector) -> Iterator[Diagnosis]:
    deadline = time.monotonic() + _COORDINATOR_WITHIN_S
    while not witness.has_coordinator():
        if time.monotonic() > deadline:
            yield _no_coordinator("transactions", "__transaction_state", "transaction.state.log")
            break
        time.sleep(0.2)
    group = f"{settings.topic_prefix}processor"
    described = describe_group(admin, group, _COORDINATOR_WITHIN_S)
    if any(failed_with(described, code) for code in (KafkaError._TIMED_OUT, KafkaError.COORDINATOR_NOT_AVAILABLE)):
        yield _no_coordinator("groups", "__consumer_offsets", "offsets.topic")


def _no_coordinator(of: str, topic: str, stem: str) -> Diagnosis:
    sentence = (
        f"the cluster has no coordinator for {of}, so no processor can start: check that its brokers run, and that "
        f"there are at least as many as {stem}.replication.factor"
    )
    return Diagnosis(Severity.CRITICAL, DiagnosisKind.INTERNAL_TOPIC, topic, sentence)


def examine_quotas(quotas: list[Quota], client_id: str) -> Iterator[Diagnosis]:
    """Report quotas that may apply to the processor. Its principal is unknown, so any user's quota qualifies."""
    ours = [
        quota for quota in quotas if "ip" not in quota.entity and quota.entity.get("client-id") in (None, client_id)
    ]
    for quota in sorted(ours, key=lambda quota: any(quota.entity.values()))[:_SHOWN_QUOTAS]:
        about = ", ".join(f"{kind} {name}" if name else f"every {kind}" for kind, name in quota.entity.items())
        limits = ", ".join(f"{name} is {value:,.0f}" for name, value in sorted(quota.limits.items()))
        sentence = f"{limits}. If this quota applies to the processor, it decides no faster than the quota allows"
        yield Diagnosis(Severity.NOTE, DiagnosisKind.QUOTA, about, sentence)
