"""The examples in docstrings that need a server run as they stand."""

import pytest

from epochfence.settings import load_settings
from epochfence.testing.real_cluster import run_real_cluster
from tests.support.logs.file_log import address, end_processors
from tests.support.processes.docstring_examples import run_example

pytestmark = pytest.mark.integration


def test_the_example_of_sql_journal_runs(database, tmp_path, monkeypatch):
    monkeypatch.delenv("EPOCHFENCE_BOOTSTRAP_SERVERS", raising=False)
    monkeypatch.setenv("EPOCHFENCE_LOG", address(tmp_path))
    monkeypatch.setenv("DATABASE_URL", database)
    try:
        run_example("epochfence.clients.SqlJournal")
    finally:
        end_processors(tmp_path / "agent.epochfence")


def test_the_example_of_real_cluster_passes(cluster, prefix):
    settings = load_settings(bootstrap_servers=cluster.bootstrap_servers, topic_prefix=prefix)
    with run_real_cluster(settings, cluster.bootstrap_servers) as real:
        run_example("epochfence.testing.RealCluster")["test_a_call_commits"](real)
