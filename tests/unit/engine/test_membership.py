"""A worker that waits for its cluster asks about its group again and again."""

import gc
import socket

import pytest

from epochfence.engine.kafka import membership
from epochfence.errors import ClusterError
from epochfence.settings import load_settings
from tests.support.servers.cluster import kafka_clients


def test_a_question_without_an_answer_leaves_no_client_behind(monkeypatch):
    """A worker collects garbage rarely, so each minute of an outage added four clients with their threads."""
    monkeypatch.setattr(membership, "_ASK_TIMEOUT_S", 0.1)
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))
        slot = membership.Membership(load_settings(), f"127.0.0.1:{nobody.getsockname()[1]}", "main-0", lambda: "")
        before = kafka_clients()
        gc.disable()
        try:
            for _ in range(3):
                with pytest.raises(ClusterError):
                    slot.has_twin()
            assert kafka_clients() - before == set()
        finally:
            gc.enable()
