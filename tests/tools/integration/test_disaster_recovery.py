"""A mirrored copy is refused, and a backup of transactional senders is restored to Kafka."""

import pytest

from epochfence.audit import open_cluster, prove
from epochfence.clients import blocking
from epochfence.errors import LogError
from epochfence.log.topics import CALL_TOPICS, INPUT_TOPICS
from epochfence.settings import load_settings
from tests.support.logs import builders
from tests.support.logs.memory_archive import DECISIONS, MemoryArchive
from tests.support.logs.written_log import where
from tests.support.processes.verbs import run_verb
from tests.support.servers.sandbox import Sandbox

pytestmark = pytest.mark.integration


def test_a_copy_is_refused_with_and_without_its_decisions(cluster, prefix, tmp_path):
    sandbox = Sandbox(cluster, prefix, tmp_path, partitions=1).apply()
    events = [builders.call(call_id="expired"), builders.call(), builders.result(1, incarnation=1)]
    for event in events[1:]:
        sandbox.send(event)
    refused = run_verb("run", *where(cluster, prefix))
    assert (refused.returncode, b"MirrorMaker" in refused.stderr, sandbox.end("decisions", 0)) == (4, True, 0)
    original = MemoryArchive()
    original.say(*events)
    sandbox.send_raw("decisions", [(record.key, record.value) for record in original.topics[DECISIONS]])
    settings = load_settings(bootstrap_servers=sandbox.bootstrap, topic_prefix=prefix)
    with pytest.raises(LogError, match="it is a copy"), blocking.connect(settings):
        pass


def test_a_backup_with_committed_and_aborted_transactions_returns_to_kafka(cluster, prefix, tmp_path):
    with Sandbox(cluster, prefix, tmp_path, partitions=2).apply() as sandbox:
        load, processor = sandbox.load(seed=5), sandbox.processor()
        for _ in range(10):
            load.wave(20)
        assert load.aborted
        processor.start()
        sandbox.wait_decided(load.total, processor)
        assert processor.stop() == 0
        assert run_verb("audit", "export", str(tmp_path / "backup"), *where(cluster, prefix)).returncode == 0
        before = {name: sandbox.read(name) for name in INPUT_TOPICS}
        for name in (*CALL_TOPICS, "schemas"):
            sandbox.delete(name)
        sandbox.apply()
        imported = run_verb("import", str(tmp_path / "backup"), *where(cluster, prefix), timeout_s=180)
        assert imported.returncode == 0, imported.stderr
        for name, partitions in before.items():
            assert [new[: len(old)] for old, new in zip(partitions, sandbox.read(name), strict=True)] == partitions
        processor.start()
        processor.wait_ready()
        assert processor.stop() == 0
    proof = prove(open_cluster(load_settings(bootstrap_servers=sandbox.bootstrap, topic_prefix=prefix)), at_rest=False)
    assert (proof.contradiction, proof.unverified) == (None, [])
