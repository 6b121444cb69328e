"""What the doctor makes of what it sees, where a cluster in that state is more than a test needs."""

import socket
import threading
import time
from collections.abc import Iterator
from types import SimpleNamespace
from unittest import mock

import pytest
from confluent_kafka.admin import BrokerMetadata, ClusterMetadata, PartitionMetadata, TopicMetadata

from epochfence.log.kafka.kafka_python_security import translate_security_config
from epochfence.log.kafka.open_transactions import CannotAskError, OpenTransaction, _build_open_transaction
from epochfence.operations.consumer_group_lag import InputOffsets
from epochfence.operations.diagnostics.cluster_health import _check_internal_topics, _check_replicas
from epochfence.operations.diagnostics.doctor import _check_readiness, _check_schema_registry
from epochfence.operations.diagnostics.findings import Diagnosis, DiagnosisKind, DoctorReport, Severity
from epochfence.operations.diagnostics.open_transactions import check_transactions
from epochfence.settings import Settings


def topic(name: str, leader: int, replicas: list[int], in_sync: list[int]) -> TopicMetadata:
    partition = PartitionMetadata()
    partition.id, partition.leader, partition.replicas, partition.isrs = 0, leader, replicas, in_sync
    described = TopicMetadata()
    described.topic, described.partitions = name, {0: partition}
    return described


@pytest.mark.parametrize(
    ("leader", "replicas", "in_sync", "kinds"),
    [
        (1, [1, 2, 3], [1, 2, 3], []),
        (1, [1], [1], []),
        (1, [1, 2, 3], [1, 3], [(Severity.WARNING, DiagnosisKind.UNDER_REPLICATED)]),
        (1, [1, 2, 3], [1], [(Severity.CRITICAL, DiagnosisKind.TOO_FEW_IN_SYNC)]),
        (-1, [1, 2, 3], [2], [(Severity.CRITICAL, DiagnosisKind.PARTITION_OFFLINE)]),
        (-1, [1], [], [(Severity.CRITICAL, DiagnosisKind.PARTITION_OFFLINE)]),
    ],
)
def test_copies_that_are_away(
    leader: int, replicas: list[int], in_sync: list[int], kinds: list[tuple[Severity, DiagnosisKind]]
) -> None:
    findings = list(_check_replicas(topic("p.decisions", leader, replicas, in_sync), "p."))
    assert [(finding.severity, finding.kind) for finding in findings] == kinds
    for finding in findings:
        assert finding.subject == "p.decisions[0]"
        assert "broker" in finding.message


@pytest.mark.parametrize(("brokers", "copies", "wrong"), [(1, 1, 0), (3, 3, 0), (3, 1, 1), (5, 2, 1)])
def test_kafkas_own_topics_need_copies_where_there_are_brokers_for_them(brokers: int, copies: int, wrong: int) -> None:
    metadata = ClusterMetadata()
    metadata.brokers = {number: BrokerMetadata() for number in range(brokers)}
    of_kafka = topic("__transaction_state", 0, list(range(copies)), list(range(copies)))
    metadata.topics = {"__transaction_state": of_kafka}
    assert len(list(_check_internal_topics(metadata))) == wrong


NOW_MS = time.time_ns() // 1_000_000
OFFSETS = {("p.results", 1): InputOffsets(0, 5, 7, 90)}


def open_(age_s: float, *, hanging: bool = False, start: int = 7) -> OpenTransaction:
    name = None if hanging else "p.main-0"
    return OpenTransaction("p.results", 1, 1003, start, name, int(NOW_MS - age_s * 1000), 60_000, hanging)


@pytest.mark.parametrize(
    ("before", "after", "kinds"),
    [
        ([open_(1)], [open_(4)], []),
        ([open_(20)], [open_(23)], [(Severity.WARNING, DiagnosisKind.OPEN_TRANSACTION)]),
        ([open_(90)], [open_(93)], [(Severity.CRITICAL, DiagnosisKind.OPEN_TRANSACTION)]),
        ([open_(1, hanging=True)], [open_(4, hanging=True)], [(Severity.CRITICAL, DiagnosisKind.HANGING_TRANSACTION)]),
        # It may have ended between two questions: what hangs does so at both looks.
        ([], [open_(4, hanging=True)], []),
        ([open_(1, hanging=True, start=3)], [open_(4, hanging=True, start=7)], []),
        ([open_(20)], [], []),
    ],
)
def test_transactions(
    monkeypatch: pytest.MonkeyPatch,
    before: list[OpenTransaction],
    after: list[OpenTransaction],
    kinds: list[tuple[Severity, DiagnosisKind]],
) -> None:
    # Ages are counted to now, and this file may have been read long ago.
    monkeypatch.setattr("epochfence.operations.diagnostics.open_transactions.wall_clock_ms", lambda: NOW_MS)
    findings = list(check_transactions(before, after, OFFSETS))
    assert [(finding.severity, finding.kind) for finding in findings] == kinds
    for finding in findings:
        assert "producer 1003" in finding.message
        assert "last stable offset 7, high watermark 90" in finding.message


@pytest.mark.parametrize(
    ("age_s", "name", "state", "is_named"),
    [
        (1_000, None, "", True),
        (60, None, "", False),  # a coordinator that is just away may know it
        (60, "p.main-0", "CompleteAbort", True),
        (1_000, "p.main-0", "CompleteCommit", False),
        (1_000, "p.main-0", "Ongoing", False),
    ],
)
def test_an_abort_is_named_only_where_it_discards_no_commit(
    age_s: float, name: str | None, state: str, is_named: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("epochfence.operations.diagnostics.open_transactions.wall_clock_ms", lambda: NOW_MS)
    one = open_(age_s, hanging=True)._replace(transactional_id=name, state=state)
    (finding,) = check_transactions([one], [one], OFFSETS)
    command = "`kafka-transactions.sh abort --topic p.results --partition 1 --start-offset 7`"
    assert (command in finding.message, "Do not abort it" in finding.message) == (is_named, not is_named)


@pytest.mark.parametrize(("began_ms", "is_named"), [(990, True), (1_000, False), (2_000, False)])
def test_the_abort_of_a_later_transaction_says_nothing_about_one_that_hangs(began_ms: int, is_named: bool) -> None:
    producer = SimpleNamespace(producer_id=1003, last_timestamp=1_000, current_transaction_start_offset=7)
    last = SimpleNamespace(
        state=SimpleNamespace(value="CompleteAbort"),
        topic_partitions=[],
        transaction_start_time_ms=began_ms,
        transaction_timeout_ms=10_000,
    )
    one = _build_open_transaction(
        SimpleNamespace(topic="p.results", partition=1), producer, {1003: "id"}, {"id": last}, True
    )
    (finding,) = check_transactions([one], [one], OFFSETS)
    assert ("kafka-transactions.sh abort" in finding.message) == is_named


def test_the_worst_comes_first_and_a_note_alone_is_well() -> None:
    note = Diagnosis(Severity.NOTE, DiagnosisKind.NOT_EXAMINED, "transactions", "not asked")
    warning = Diagnosis(Severity.WARNING, DiagnosisKind.CLOCK, "broker 1", "ahead")
    critical = Diagnosis(Severity.CRITICAL, DiagnosisKind.CONTROLLER, "controller", "none")
    examination = DoctorReport("b")
    examination.add([note])
    assert examination.is_healthy
    examination.add([warning])
    examination.add([critical])
    assert examination.findings == [critical, warning, note]
    assert not examination.is_healthy
    assert [finding["severity"] for finding in examination.to_json()["findings"]] == ["CRITICAL", "WARNING", "NOTE"]


def test_security_settings_are_translated_and_one_that_cannot_be_is_said_by_name_only() -> None:
    given = {
        "security.protocol": "sasl_ssl",
        "sasl.mechanisms": "SCRAM-SHA-512",
        "sasl.username": "u",
        "sasl.password": "p",
        "ssl.ca.location": "ca.pem",
        "linger.ms": 3,
    }
    assert translate_security_config(given) == {
        "security_protocol": "SASL_SSL",
        "sasl_mechanism": "SCRAM-SHA-512",
        "sasl_plain_username": "u",
        "sasl_plain_password": "p",
        "ssl_cafile": "ca.pem",
    }
    with pytest.raises(CannotAskError, match=r"^sasl\.oauthbearer\.config under") as error:
        translate_security_config({"sasl.mechanism": "OAUTHBEARER", "sasl.oauthbearer.config": "secret"})
    assert "secret" not in str(error.value)


def test_a_finding_that_may_cost_money_comes_before_an_equally_bad_one() -> None:
    examination = DoctorReport("here")
    money = Diagnosis(Severity.CRITICAL, DiagnosisKind.MAY_STAND, "p.epoch-table", "charge")
    controller = Diagnosis(Severity.CRITICAL, DiagnosisKind.CONTROLLER, "", "none")
    seen_to = money._replace(severity=Severity.NOTE)
    examination.add([seen_to, controller])
    examination.add([money])
    assert examination.findings == [money, controller, seen_to]


def test_a_worker_on_any_free_port_is_not_reported_as_silent() -> None:
    with mock.patch("urllib.request.OpenerDirector.open", side_effect=ConnectionRefusedError):
        assert list(_check_readiness(Settings(metrics_address="127.0.0.1:9464"), {"main-0"}))
        assert not list(_check_readiness(Settings(metrics_address="127.0.0.1:0"), {"main-0"}))


TLS_ALERT = b"\x15\x03\x03\x00\x02\x02\x50"
TRUNCATED_503 = b"HTTP/1.1 503 Service Unavailable\r\nTransfer-Encoding: chunked\r\n\r\nff\r\n{"


@pytest.fixture(params=[TLS_ALERT, TRUNCATED_503], ids=["tls", "truncated"])
def garbling_address(request, monkeypatch) -> Iterator[str]:
    """A local port that answers one request with something other than a whole HTTP response."""
    monkeypatch.setenv("no_proxy", "*")
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(30)

        def answer() -> None:
            with server.accept()[0] as connection:
                connection.recv(65_536)
                connection.sendall(request.param)

        thread = threading.Thread(target=answer)
        thread.start()
        yield f"127.0.0.1:{server.getsockname()[1]}"
        thread.join()


def test_a_registry_that_does_not_speak_plain_http_is_a_finding(garbling_address: str) -> None:
    findings = _check_schema_registry(Settings(schema_registry_url=f"http://{garbling_address}"))
    assert [finding.kind for finding in findings] == [DiagnosisKind.REGISTRY]


def test_a_metrics_address_that_does_not_speak_plain_http_is_a_finding(garbling_address: str) -> None:
    findings = _check_readiness(Settings(metrics_address=garbling_address), {"main-0"})
    assert [finding.kind for finding in findings] == [DiagnosisKind.NOT_READY]


def test_registries_are_named_alike_if_a_space_follows_the_comma(monkeypatch):
    monkeypatch.setattr("epochfence.operations.diagnostics.doctor._probe_url", lambda url: "HTTP 503")
    settings = Settings(schema_registry_url="http://a.invalid:8081, http://b.invalid:8081")
    assert [finding.subject for finding in _check_schema_registry(settings)] == ["a.invalid:8081", "b.invalid:8081"]


@pytest.mark.parametrize(
    ("name", "replicas", "minimum", "severities"),
    [
        ("__transaction_state", [1, 2, 3], 2, [Severity.CRITICAL]),
        ("__transaction_state", [1, 2, 3], None, [Severity.CRITICAL]),
        ("__transaction_state", [1, 2, 3], 1, [Severity.WARNING]),
        ("__transaction_state", [1], 2, []),
        ("__consumer_offsets", [1, 2, 3], 2, [Severity.CRITICAL]),
        ("__consumer_offsets", [1, 2, 3], None, [Severity.WARNING]),
    ],
)
def test_an_internal_topic_with_one_replica_in_sync(name, replicas, minimum, severities):
    findings = _check_replicas(topic(name, 1, replicas, [1]), "p.", minimum)
    assert [finding.severity for finding in findings] == severities
