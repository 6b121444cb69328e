"""An admin request that meets a connection which is being closed as idle is sent again."""

from concurrent.futures import Future
from contextlib import closing

from confluent_kafka import KafkaError, KafkaException

from epochfence.audit import open_export
from epochfence.audit.backups.stores import FolderStore
from epochfence.log.kafka.reconnect import _ReconnectingAdmin
from epochfence.operations.backing_up.live_logs import open_live_log
from epochfence.operations.backing_up.run import back_up
from epochfence.operations.importing.source import ImportSource
from epochfence.operations.importing.to_cluster import ClusterImport
from epochfence.settings import load_settings
from tests.support.logs.archived_cluster import ArchivedCluster
from tests.support.logs.file_clock import DAY_MS
from tests.support.servers.sandbox import Sandbox

REQUESTS = {
    "describe_topics",
    "describe_configs",
    "incremental_alter_configs",
    "list_offsets",
    "delete_records",
    "list_topics",
}


def test_an_import_and_a_backup_survive_a_closed_connection_at_each_request(cluster, prefix, tmp_path, monkeypatch):
    past = ArchivedCluster(1, prefix)
    past.call("old")
    past.events.now_ms += 3 * DAY_MS
    past.call("young")
    past.archive()
    back_up(past, FolderStore(tmp_path / "past"), prune=True)
    source = ImportSource(open_export(tmp_path / "past"), prefix, lambda words: None)
    call, failed, last_failed = _ReconnectingAdmin._call, set(), [None]

    def fail_first(admin, name, *args, **options):
        result = call(admin, name, *args, **options)
        is_retry, last_failed[0] = last_failed[0] == name, None
        if is_retry or name not in REQUESTS or "broker" in options or "include_authorized_operations" in options:
            return result
        last_failed[0] = name
        failed.add(name)
        if name == "list_topics":
            raise KafkaException(KafkaError(KafkaError._TRANSPORT))
        closed = Future()
        closed.set_exception(KafkaException(KafkaError(KafkaError._TRANSPORT)))
        return dict.fromkeys(result, closed)

    with Sandbox(cluster, prefix, tmp_path, partitions=1).apply() as sandbox, monkeypatch.context() as patch:
        settings = load_settings(bootstrap_servers=sandbox.bootstrap, topic_prefix=prefix)
        patch.setattr(_ReconnectingAdmin, "_call", fail_first)
        ClusterImport(settings, sandbox.bootstrap).run(source)
        with closing(open_live_log(settings, sandbox.bootstrap)) as restored:
            assert back_up(restored, FolderStore(tmp_path / "next")).is_new
    assert failed == REQUESTS
