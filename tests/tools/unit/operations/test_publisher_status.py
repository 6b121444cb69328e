"""The publisher's lag and probes, under a clock that the test moves."""

import re
import socket
import threading
from contextlib import closing
from http.client import HTTPConnection
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from confluent_kafka import KafkaError, KafkaException

from epochfence.errors import ClusterError, UsageError
from epochfence.operations.publishing import status as module
from epochfence.settings import load_settings
from tests.support.logs.publisher_cluster import BOOTSTRAP, BOTH, PublisherCluster
from tests.support.waiting import until


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=0)
    monkeypatch.setattr(module, "now_s", lambda: clock.now_s)
    monkeypatch.setattr("epochfence.engine.process.health.now_s", lambda: clock.now_s)
    return clock


@pytest.fixture
def status(clock):
    status = module.PublisherStatus()
    status.record_start("decisions", {0: 0})
    assert not status.ready().ok
    status.record_published({})
    return status


def lag(status):
    values = {sample.name: sample.value for family in status.collect() for sample in family.samples}
    return values.get("epochfence_publisher_lag_records"), values["epochfence_publisher_lag_seconds"]


def test_a_publisher_that_keeps_up_with_steady_traffic_has_a_short_lag(status, clock):
    for second in range(1, 100):
        clock.now_s = second
        status.record_published({0: 100 * second - 5})
        status.record_end_offsets({0: 100 * second})
    assert lag(status) == (5, 1)
    assert status.ready().ok


def test_decisions_that_are_read_lag_until_their_outcomes_are_written(status, clock):
    status.record_failure("no WRITE")
    status.record_start("decisions", {0: 3})
    clock.now_s = 200
    status.record_end_offsets({0: 3})
    assert (lag(status), status.ready().body["why"]) == ((3, 200), ["no WRITE"])
    status.record_published({0: 3})
    status.record_end_offsets({0: 3})
    assert (lag(status), status.ready().ok) == ((0, 0), True)


def test_a_silent_cluster_fails_readiness_and_only_a_stuck_loop_fails_liveness(status, clock):
    status.record_end_offsets({0: 0})
    clock.now_s = 400
    assert not status.live().ok
    status.with_heartbeat(lambda: False)()
    assert (lag(status), status.ready().ok, status.live().ok) == ((None, 400), False, True)


def test_only_a_chosen_port_that_is_taken_stops_the_start(status, monkeypatch, caplog):
    with socket.create_server(("127.0.0.1", 0)) as other:
        taken = f"127.0.0.1:{other.getsockname()[1]}"
        monkeypatch.setattr(module, "DEFAULT_ADDRESS", taken)
        with module.serve_status([status], load_settings(), taken, None):
            assert "no metrics" in caplog.text
        with (
            pytest.raises(UsageError, match="--metrics-address"),
            module.serve_status([status], load_settings(), taken, taken),
        ):
            pass


@pytest.mark.parametrize(("after_s", "good"), [(300, True), (300.1, False)])
def test_a_loop_may_pause_for_five_minutes(status, clock, after_s, good):
    clock.now_s = after_s
    status.record_end_offsets({0: 0})
    assert (status.live().ok, status.live().body["live"]) == (good, good)
    assert (status.ready().ok, status.ready().body["ready"]) == (good, good)


@pytest.mark.parametrize(("after_s", "good"), [(30, True), (30.1, False)])
def test_the_cluster_may_be_silent_for_thirty_seconds(status, clock, after_s, good):
    clock.now_s = 100
    status.record_end_offsets({0: 4})
    clock.now_s += after_s
    assert (status.ready().ok, lag(status)[0]) == (good, 4 if good else None)


def test_lag_is_never_negative_and_grows_when_records_must_be_written_again(status):
    status.record_published({0: 9})
    status.record_end_offsets({0: 8})
    assert lag(status) == (0, 0)
    status.record_published({0: 2})
    assert lag(status) == (6, 0)


def test_lag_grows_while_one_partition_is_stuck(status, clock):
    status.record_start("decisions", {0: 0, 1: 0})
    for second in range(10):
        clock.now_s = second
        status.record_end_offsets({0: 0, 1: 1})
    assert lag(status) == (1, 9)


def test_lag_is_the_real_delay_of_a_publisher_that_stays_behind(status, clock):
    for second in range(1, 100):
        clock.now_s = second
        status.record_published({0: second - 5})
        status.record_end_offsets({0: second})
    assert 5 <= lag(status)[1] < 10


def test_lag_grows_after_a_failure_until_it_has_caught_up(status, clock):
    status.record_failure("down")
    status.record_published({0: 5}, is_caught_up=False)
    clock.now_s = 20
    status.record_end_offsets({0: 5})
    assert (lag(status), status.ready().body["why"]) == ((0, 20), ["down"])


@pytest.fixture
def get(caplog):
    """Requests a path from the server that the log names."""
    caplog.set_level("INFO", "epochfence")

    def get(path, accept=""):
        port = int(re.search(r"serving.*port=(\d+)", caplog.text)[1])
        with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
            connection.request("GET", path, headers={"Accept": accept})
            response = connection.getresponse()
            return response.status, response.read().decode()

    return get


@pytest.mark.parametrize("healthy", [0, 1])
def test_a_probe_fails_if_it_fails_for_either_topic(clock, get, healthy):
    def recover(status):
        status.with_heartbeat(lambda: False)()
        status.record_published({})
        status.record_end_offsets({})
        return get("/live")[0], get("/ready")[0]

    statuses = [module.PublisherStatus(name, name) for name in "ab"]
    with module.serve_status(statuses, load_settings(), BOOTSTRAP, "127.0.0.1:0"):
        assert (get("/live")[0], get("/ready")[0]) == (200, 503)
        clock.now_s = 301
        assert recover(statuses[healthy]) == (503, 503)
        assert recover(statuses[1 - healthy]) == (200, 200)
        assert get("/metrics", "application/openmetrics-text; version=1.0.0")[1].endswith("# EOF\n")


def test_both_topics_have_metrics_until_an_error_ends_the_server_and_its_threads(monkeypatch, tmp_path, get):
    kafka = PublisherCluster(monkeypatch, tmp_path, **BOTH)
    kafka.cancel("a")
    kafka.publish()
    kafka.cancel("b")
    monkeypatch.setattr(module, "OFFSET_POLL_INTERVAL_S", 0.01)
    lines = ("records_total 1.0", 'lag_records{partition="0"} 2.0')
    expected = {f"epochfence_publisher_{topic}{line}" for topic in ("", "decisions_") for line in lines}
    before = set(threading.enumerate())

    @module.serve_status(kafka.statuses, load_settings(), BOOTSTRAP, "127.0.0.1:0")
    def scrape_and_fail():
        until(lambda: expected <= set(get("/metrics")[1].splitlines()), "both topics show their lag")
        raise ClusterError("down")

    with pytest.raises(ClusterError):
        scrape_and_fail()
    until(lambda: set(threading.enumerate()) <= before, "the threads have ended")
    assert not kafka.open_clients


def test_an_empty_address_serves_nothing(status, monkeypatch):
    monkeypatch.setattr("epochfence.operations.status_endpoint.StatusServer", lambda *_: pytest.fail("it binds a port"))
    with module.serve_status([status], load_settings(), BOOTSTRAP, ""):
        pass


@pytest.mark.parametrize("error", [ClusterError("down"), KafkaException(KafkaError(KafkaError._TRANSPORT))])
def test_the_ends_are_asked_for_again_after_any_failure(clock, monkeypatch, error):
    status = module.PublisherStatus()
    clients = Mock()
    clients.create_reconnecting_admin.side_effect = [error, "admin"]
    clients.fetch_stable_offsets.side_effect = [error, {("decisions", 0): 5}, error]
    for name in ("create_reconnecting_admin", "fetch_stable_offsets", "close_admin"):
        monkeypatch.setattr(module, name, getattr(clients, name))

    def rounds():
        yield False
        assert clients.mock_calls == [], "it has no partitions to ask about yet"
        status.record_start("decisions", {0: 2})
        yield from [False] * 4
        yield True

    module._poll_end_offsets(status, load_settings(), BOOTSTRAP, Mock(wait=Mock(side_effect=rounds())))
    assert lag(status)[0] == 3
    clients.close_admin.assert_called_once_with("admin")
