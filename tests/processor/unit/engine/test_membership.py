"""What a worker asks about its group, and what the answer proves."""

import gc
import socket
from itertools import combinations_with_replacement, product

import pytest

from epochfence.engine.kafka import membership
from epochfence.errors import ClusterError
from epochfence.settings import load_settings
from tests.support.servers.cluster import kafka_clients


def histories(steps):
    """Each state of a slot after these steps: the consumer's id, and the id that the coordinator lists."""
    own, listed, granted = "", "predecessor", None
    yield own, listed
    for number, step in enumerate(steps):
        if step == "join" and not own:
            listed = granted = f"own-{number}"
        elif step == "answer" and granted:
            own, granted = granted, None
        elif step == "forget":
            own = ""
        elif step == "expire":
            listed = None
        elif step == "twin":
            listed = "twin"
        yield own, listed


def test_only_a_twin_is_proved_in_any_order_of_joins_timeouts_and_the_request():
    proved = set()
    for steps in product(("join", "answer", "forget", "expire", "twin"), repeat=5):
        for (before, _), (_, listed), (after, _) in combinations_with_replacement(histories(steps), 3):
            if membership.is_other_member(listed, before, after):
                proved.add(listed)
    assert proved == {"twin"}


def test_a_question_without_an_answer_leaves_no_client_behind(monkeypatch):
    """A worker collects garbage rarely, so each minute of an outage added four clients with their threads."""
    monkeypatch.setattr(membership, "_REQUEST_TIMEOUT_S", 0.1)
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))
        slot = membership.Membership(load_settings(), f"127.0.0.1:{nobody.getsockname()[1]}", "main-0", lambda: "")
        before = kafka_clients()
        gc.disable()
        try:
            for _ in range(3):
                with pytest.raises(ClusterError):
                    slot.is_replaced()
            assert kafka_clients() - before == set()
        finally:
            gc.enable()
