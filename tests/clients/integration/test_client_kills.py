"""Gateways and compensators that are killed in the middle of what they do, on a real broker with a real processor.

tests/clients/system/test_client_kills.py does it before each of their lines, on a cluster in memory.
"""

from pathlib import Path

import pytest

from tests.support.processes.client_kills import kill_clients
from tests.support.servers.fenced import Fenced

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="programs")]


def test_killed_on_a_broker_nothing_acts_twice_on_a_token(fenced: Fenced, tmp_path: Path) -> None:
    kill_clients(tmp_path, bootstrap_servers=fenced.sandbox.bootstrap, topic_prefix=fenced.sandbox.prefix)
    fenced.sandbox.check()
