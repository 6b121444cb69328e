"""The publisher's lag and probes, under a clock that the test moves."""

import socket
from types import SimpleNamespace

import pytest

from epochfence.errors import UsageError
from epochfence.operations.publishing import status as module
from epochfence.settings import load_settings


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=0)
    monkeypatch.setattr(module, "now_s", lambda: clock.now_s)
    return clock


@pytest.fixture
def status(clock):
    status = module.PublisherStatus()
    status.note_start("decisions", {0: 0})
    assert not status.ready().good
    status.note_published({})
    return status


def lag(status):
    values = {sample.name: sample.value for family in status.collect() for sample in family.samples}
    return values.get("epochfence_publisher_lag_records"), values["epochfence_publisher_lag_seconds"]


def test_a_publisher_that_keeps_up_with_steady_traffic_has_a_short_lag(status, clock):
    for second in range(1, 100):
        clock.now_s = second
        status.note_published({0: 100 * second - 5})
        status.note_ends({0: 100 * second})
    assert lag(status) == (5, 1)
    assert status.ready().good


def test_decisions_that_are_read_lag_until_their_outcomes_are_written(status, clock):
    status.note_failure("no WRITE")
    status.note_start("decisions", {0: 3})
    clock.now_s = 200
    status.note_ends({0: 3})
    assert (lag(status), status.ready().body["why"]) == ((3, 200), ["no WRITE"])
    status.note_published({0: 3})
    status.note_ends({0: 3})
    assert (lag(status), status.ready().good) == ((0, 0), True)


def test_a_silent_cluster_fails_readiness_and_only_a_stuck_loop_fails_liveness(status, clock):
    status.note_ends({0: 0})
    clock.now_s = 400
    assert not status.live().good
    status.with_heartbeat(lambda: False)()
    assert (lag(status), status.ready().good, status.live().good) == ((None, 400), False, True)


def test_only_a_chosen_port_that_is_taken_stops_the_start(status, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as other:
        taken = f"127.0.0.1:{other.getsockname()[1]}"
        monkeypatch.setattr(module, "DEFAULT_ADDRESS", taken)
        with module.serving([status], load_settings(), taken, None):
            pass
        with (
            pytest.raises(UsageError, match="--metrics-address"),
            module.serving([status], load_settings(), taken, taken),
        ):
            pass
