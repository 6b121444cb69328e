"""What the processor does not start on: one line that says what and where, an exit code, and nothing written."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from epochfence.system.clock import wall_clock_ms
from tests.support.logs.builders import call
from tests.support.processes.processor_process import RunningProcessor
from tests.support.servers.cluster import Cluster
from tests.support.servers.sandbox import Sandbox
from tests.support.servers.topic_changes import create_topic

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="workers")]

USAGE, LOG = 2, 4


@pytest.fixture
def sandbox(cluster: Cluster, prefix: str, tmp_path: Path) -> Iterator[Sandbox]:
    with Sandbox(cluster, prefix, tmp_path) as sandbox:
        yield sandbox


def refusal(processor: RunningProcessor) -> tuple[int, str]:
    """The exit code of a start, and the one line that it leaves with."""
    said = processor.stderr.stat().st_size if processor.stderr.exists() else 0
    processor.start()
    code = processor.wait_exit()
    text = processor.stderr.read_text("utf-8")[said:]
    assert "Traceback" not in text
    lines = [line for line in text.splitlines() if not line.startswith("{")]
    assert len(lines) == 1, text
    assert lines[0].startswith("epochfence: "), text
    assert processor.readies() == []
    return code, lines[0]


# ---- topics that cannot be decided on -----------------------------------------------------------------------------


def test_missing_topics(sandbox: Sandbox) -> None:
    code, line = refusal(sandbox.processor(parent=True))
    assert code == USAGE
    assert "tool-calls" in line
    assert "epochfence topics apply" in line


def test_topics_that_are_not_as_they_must_be(sandbox: Sandbox) -> None:
    sandbox.apply()
    sandbox.alter("results", "cleanup.policy", "compact")
    sandbox.delete("timeouts")
    create_topic(sandbox.admin, sandbox.prefix + "timeouts", 3)
    code, line = refusal(sandbox.processor(parent=True))
    assert code == USAGE
    assert f"{sandbox.prefix}results: cleanup.policy is compact, should be delete" in line
    assert f"{sandbox.prefix}timeouts: partitions is 3, should be 4" in line


# ---- a log that is not the log that was decided -------------------------------------------------------------------


def decisions_made_anew(sandbox: Sandbox) -> str:
    sandbox.delete("decisions")
    sandbox.apply()
    return "decisions"


def an_input_made_anew(sandbox: Sandbox) -> str:
    sandbox.delete("results")
    sandbox.apply()
    return "results"


def undecided_records_deleted(sandbox: Sandbox) -> str:
    sandbox.load(seed=22).wave(30)
    for partition in range(sandbox.partitions):
        sandbox.delete_records("tool-calls", partition, sandbox.end("tool-calls", partition))
    return "tool-calls"


def decisions_and_table_gone(sandbox: Sandbox) -> str:
    sandbox.delete("epoch-table")
    sandbox.apply()
    for partition in range(sandbox.partitions):
        sandbox.delete_records("decisions", partition, sandbox.end("decisions", partition) - 3)
    return "decisions"


@pytest.mark.parametrize(
    "damage",
    [decisions_made_anew, an_input_made_anew, undecided_records_deleted, decisions_and_table_gone],
)
def test_a_log_that_is_not_what_was_decided(sandbox: Sandbox, damage: Callable[[Sandbox], str]) -> None:
    load, processor = sandbox.apply().load(seed=21), sandbox.processor(parent=True)
    load.wave(40)
    processor.start()
    sandbox.wait_decided(load.total, processor)
    assert processor.stop() == 0
    topic = damage(sandbox)
    before = sandbox.ends()
    code, line = refusal(processor)
    assert code == LOG
    assert f"{sandbox.prefix}{topic}[" in line
    assert "Nothing was written" in line
    assert sandbox.ends() == before


def test_a_consumer_that_hangs_at_its_close_does_not_hide_the_refusal(sandbox: Sandbox) -> None:
    """librdkafka may hang there after a rebalance (confluentinc/librdkafka#4884). Exit code 3 would mean: try again."""
    load, processor = sandbox.apply().load(seed=21), sandbox.held_processor("close")
    load.wave(40)
    processor.start()
    sandbox.wait_decided(load.total, processor)
    assert processor.stop() == 0
    topic = an_input_made_anew(sandbox)
    processor.hold()
    code, line = refusal(processor)
    assert processor.is_held()
    assert code == LOG
    assert f"{sandbox.prefix}{topic}[" in line


# ---- settings that would lose calls -------------------------------------------------------------------------------


def test_the_default_retention_never_shortens_that_of_the_log(sandbox: Sandbox) -> None:
    def decide(call_id: str, total: int, **settings: int) -> None:
        sandbox.set(**settings)
        processor = sandbox.processor()
        processor.start()
        sandbox.send(call(call_id=sandbox.call_id_in(1, call_id), occurred_at_ms=wall_clock_ms()))
        sandbox.wait_decided(total, processor)
        assert processor.stop() == 0

    sandbox.apply()
    decide("a", 1, retention_ms=2_592_000_000)
    sandbox.set()
    for has_preflight in (True, False):
        code, line = refusal(sandbox.processor(parent=has_preflight))
        assert (code, "add `retention_ms = 2592000000`" in line) == (USAGE, True)
    decide("b", 2, retention_ms=86_400_000)
    decide("c", 3)
