"""A log moves from a file to Kafka, and from there into a file again."""

import asyncio

import pytest

from epochfence.audit.export import export
from epochfence.audit.live_sources import ClusterSource, FileSource
from epochfence.audit.verification.verifier import prove
from epochfence.clients import MemoryJournal, ToolGateway, connect
from epochfence.errors import UsageError
from epochfence.operations.importing import partition_records
from epochfence.operations.importing.source import ImportSource
from epochfence.operations.importing.to_cluster import ClusterImport
from epochfence.operations.importing.to_file import import_to_file
from epochfence.settings import load_settings
from tests.support.logs.file_clock import FastLog
from tests.support.logs.file_log import proof_of
from tests.support.logs.imported_log import go_on, used_log
from tests.support.processes.verbs import run_verb
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import eventually, until


def test_a_log_moves_to_kafka_and_back(cluster, prefix, tmp_path):
    bootstrap = cluster.bootstrap_servers
    settings = load_settings(bootstrap_servers=bootstrap, topic_prefix=prefix)
    incarnation = used_log(tmp_path / "log", prefix)
    export(FileSource(tmp_path / "log"), tmp_path / "export")

    def stop(words):
        if words == "partition 2: 0 of results":
            raise KeyboardInterrupt

    with Sandbox(cluster, prefix, tmp_path).apply() as sandbox:
        with pytest.raises(KeyboardInterrupt):
            ClusterImport(settings, bootstrap).run(ImportSource(tmp_path / "export", prefix, stop))
        where = "--bootstrap-servers", bootstrap, "--prefix", prefix
        assert b"message.timestamp.type" in run_verb("run", *where, "--metrics-address", "").stderr
        said = run_verb("import", str(tmp_path / "export"), "--workers", "2", *where)
        assert b"set retention_ms before you start it" in said.stdout, said.stderr
        with pytest.raises(UsageError, match="is not empty"):
            ClusterImport(settings, bootstrap)
        assert b"until they are archived" in run_verb("run", *where, "--metrics-address", "").stderr
        sandbox.set(retention_ms=86_400_000)
        processor = sandbox.processor()
        processor.start()
        processor.wait_ready()
        with pytest.raises(UsageError, match="a processor is running"):
            ClusterImport(settings, bootstrap)
        go_on(settings, incarnation)
        export(ClusterSource(settings, bootstrap), tmp_path / "backup")  # while the processor runs
    source = ImportSource(tmp_path / "backup", prefix, lambda words: None)
    import_to_file(source, tmp_path / "restored")
    with FastLog(tmp_path / "restored", prefix=prefix) as log:
        log.calls(["after the restore"])
    for proof, calls in (prove(ClusterSource(settings, bootstrap), at_rest=False), 33), (proof_of(log.path), 34):
        assert (proof.findings, proof.unverified, proof.counts["calls"]) == ([], [], calls)


def test_a_gateway_starts_nothing_while_the_import_is_half_done(cluster, prefix, tmp_path, monkeypatch):
    settings = load_settings(bootstrap_servers=cluster.bootstrap_servers, topic_prefix=prefix)
    used_log(tmp_path / "log", prefix)
    export(FileSource(tmp_path / "log"), tmp_path / "export")
    source = ImportSource(tmp_path / "export", prefix, lambda words: None)
    read_added, started = partition_records.read_scratch_file, []

    async def restore():
        async with connect(settings) as connection:

            def pause_before_the_escalation(path):
                if path.name.startswith("added-decisions") and any(read_added(path)):
                    until(lambda: started or "has not finished writing" in (connection.outage.reason or ""))
                yield from read_added(path)

            monkeypatch.setattr(partition_records, "read_scratch_file", pause_before_the_escalation)
            options = {"journal": MemoryJournal(), "runner": "agent", "compensated_elsewhere": True}
            async with ToolGateway(connection, {"charge": started.append}, **options) as gateway:
                await eventually(lambda: gateway.is_caught_up)
                await asyncio.to_thread(ClusterImport(settings, cluster.bootstrap_servers).run, source)
                await eventually(lambda: gateway.is_caught_up)
                await gateway.until_current()

    with Sandbox(cluster, prefix, tmp_path).apply():
        asyncio.run(restore())
    assert started == []
