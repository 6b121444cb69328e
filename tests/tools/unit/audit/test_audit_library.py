"""`epochfence.audit` as a library: what docs/guides/audit.md shows runs, and nothing in its reach
can write to a cluster.
"""

from __future__ import annotations

import ast
import inspect
import re
import subprocess
import sys
from pathlib import Path

import pytest

import epochfence
import epochfence.audit
import epochfence.clients
from epochfence.audit import (
    Change,
    TimeRange,
    make_report,
    open_cluster,
    open_export,
    read_decisions,
    read_inputs,
    what_if,
)
from epochfence.audit.export import export
from epochfence.audit.export_manifest import RequestedRange
from epochfence.errors import LogError, UsageError
from epochfence.settings import Settings
from tests.support.logs.incident import acted_out
from tests.support.logs.memory_archive import DECISIONS, NAMES, MemoryArchive
from tests.support.markdown import blocks
from tests.support.processes.verbs import environment

PAGE = (Path(__file__).parents[4] / "docs/guides/audit.md").read_text("utf-8")
PACKAGE = Path(epochfence.__file__).parent


def examples() -> list[str]:
    return blocks(PAGE, "python")


def test_the_example_runs(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr("epochfence.audit.open_cluster", lambda: acted_out(1))
    (example,) = examples()
    exec(compile(example, "docs/guides/audit.md", "exec"), {})
    said = capsys.readouterr().out.splitlines()
    assert re.fullmatch(r"[1-9]\d* late, p99 \d+ ms", said[0])
    assert "STALE_EPOCH" in "".join(said[1:-1])
    assert re.fullmatch(r"[1-9]\d* calls would differ", said[-1])


def test_every_name_says_what_it_is_for() -> None:
    names = epochfence.audit.__all__
    assert names == sorted(names)
    for name in names:
        there = getattr(epochfence.audit, name)
        assert inspect.getdoc(there), name
        if inspect.isfunction(there):
            assert "return" in inspect.get_annotations(there), name


def test_the_inputs_by_the_brokers_time() -> None:
    archive = acted_out(1)
    said = list(read_inputs(archive, 0))
    assert len(said) == sum(len(archive.topics[name]) for name in NAMES)
    assert [one.timestamp_ms for one in said] == sorted(one.timestamp_ms for one in said)
    of = {(one.topic, one.offset): one for one in said}
    for decided in read_decisions(archive, 0):
        at = decided.decision.input
        one = of[at.topic, at.offset]
        assert (one.event is None) == (decided.decision.reason == "UNDECODABLE")
        assert one.event is None or one.event.call_id == decided.decision.call_id
    middle = said[len(said) // 2].timestamp_ms
    half = list(read_inputs(archive, 0, TimeRange(since_ms=middle)))
    assert half == [one for one in said if one.timestamp_ms >= middle]


def test_a_decision_that_cannot_be_read_ends_the_reading() -> None:
    archive = acted_out(1, 10)
    archive.topics[DECISIONS][3] = archive.topics[DECISIONS][3]._replace(value=b"nonsense")
    with pytest.raises(LogError, match=r"m\.decisions\[0\]@3 is not a valid decision"):
        list(read_decisions(archive, 0))


def test_a_decision_that_is_missing_in_a_range_ends_the_reading() -> None:
    archive = acted_out(1, 10)
    times = [record.timestamp_ms for record in archive.topics[DECISIONS]]
    del archive.topics[DECISIONS][3]
    where = r"m\.decisions\[0\]@4 has seq 5, expected 4"
    with pytest.raises(LogError, match=where):
        list(read_decisions(archive, 0))
    with pytest.raises(LogError, match=where):
        make_report(archive)
    assert [one.decision.seq for one in read_decisions(archive, 0, TimeRange(until_ms=times[3]))] == [1, 2, 3]
    assert next(read_decisions(archive, 0, TimeRange(since_ms=times[3]))).decision.seq == 5


def test_a_first_decision_that_is_missing_where_none_was_deleted_ends_the_reading() -> None:
    archive = acted_out(1, 10)
    del archive.topics[DECISIONS][0]
    with pytest.raises(LogError, match=r"m\.decisions\[0\]@1 has seq 2, expected 1"):
        list(read_decisions(archive, 0))


def test_a_decision_that_no_checkpoint_seals_is_passed_over() -> None:
    archive = acted_out(1, 10)
    records = archive.topics[DECISIONS]
    records.append(records[3]._replace(offset=len(records)))
    assert [one.decision.seq for one in read_decisions(archive, 0)] == list(range(1, 11))


def test_a_log_whose_front_was_deleted_begins_at_any_seq_and_a_repair_goes_on_with_it() -> None:
    archive = acted_out(1, 10)
    archive.delete_decisions(4)
    archive.give_up(NAMES[2])
    assert [one.decision.seq for one in read_decisions(archive, 0)] == [5, 6, 7, 8, 9, 10, 11]


def test_no_cluster_named_is_wrong_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    with pytest.raises(UsageError, match="set EPOCHFENCE_LOG"):
        open_cluster(Settings())


def test_an_export_is_read_like_a_cluster(tmp_path: Path) -> None:
    archive = acted_out(1)
    export(archive, tmp_path / "incident")
    again = open_export(tmp_path / "incident")
    assert list(read_decisions(again, 0)) == list(read_decisions(archive, 0))
    assert list(read_inputs(again, 0)) == list(read_inputs(archive, 0))


def test_half_a_log_in_files_is_reported_like_that_half_and_folded_as_far_as_it_can_be(tmp_path: Path) -> None:
    archive = acted_out(1)
    middle_ms = archive.topics[DECISIONS][150].timestamp_ms
    export(archive, tmp_path / "half", RequestedRange(since_ms=middle_ms))
    half = open_export(tmp_path / "half")
    assert make_report(half).to_json() == {
        **make_report(archive, within=TimeRange(since_ms=middle_ms)).to_json(),
        "range": make_report(half).to_json()["range"],
        "lacks": ["the first decisions of partitions 0 are missing"],
    }
    found = what_if(half, Change(max_epochs=2))
    whole = what_if(archive, Change(max_epochs=2))
    assert found.not_folded
    assert found.decisions + found.not_folded <= 150
    seen = {one.seq: one for call in whole.differing for one in call.differing}
    told = {one.seq: one for call in found.differing for one in call.differing}
    assert told
    assert {seq: seen[seq] for seq in told} == told


# ---- nothing can be written -------------------------------------------------------------------------------------

_WRITERS = """
import sys
import confluent_kafka, confluent_kafka.aio
from epochfence.audit import *
import epochfence.audit.backups.reading, epochfence.audit.log_with_archive, epochfence.log.kafka.point_lookup
producers = {confluent_kafka.Producer, confluent_kafka.SerializingProducer}
for name, module in sorted(sys.modules.items()):
    if name.split(".")[0] == "epochfence":
        for attribute, value in vars(module).items():
            if isinstance(value, type) and (issubclass(value, tuple(producers)) or "Producer" in value.__name__):
                print(f"{name}.{attribute}")
print("looked at", sum(name.startswith("epochfence.") for name in sys.modules))
"""


def test_no_module_that_it_loads_holds_a_producer() -> None:
    looked = subprocess.run(
        [sys.executable, "-c", _WRITERS], capture_output=True, text=True, env=environment(), check=True, timeout=60
    )
    (line,) = looked.stdout.splitlines()
    assert int(line.removeprefix("looked at ")) > 40


def test_no_source_that_it_reaches_names_a_producer() -> None:
    """By whatever way a module of ours is imported, and in functions too."""
    lazy_packages = epochfence, epochfence.clients  # they import an export only for a module that names it
    lazy_names = {f"{package.__name__}.{name}" for package in lazy_packages for name in package.__all__}
    todo, seen = list((PACKAGE / "audit").rglob("*.py")), set[Path]()
    while todo:
        path = todo.pop()
        if path in seen:
            continue
        seen.add(path)
        tree = ast.parse(path.read_text("utf-8"))
        names = {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}
        names |= {node.attr for node in ast.walk(tree) if isinstance(node, ast.Attribute)}
        names |= {alias.name for node in ast.walk(tree) if isinstance(node, ast.ImportFrom) for alias in node.names}
        assert not {name for name in names if name.endswith("Producer")}, path
        if path not in {Path(package.__file__).resolve() for package in lazy_packages}:
            assert not _imported(tree) & lazy_names, path
            todo += [there for name in _imported(tree) for there in _files(name)]
    assert PACKAGE / "log" / "kafka" / "reader.py" in seen
    assert PACKAGE / "clients" / "sender.py" not in seen


def _imported(tree: ast.AST) -> set[str]:
    found = {alias.name for node in ast.walk(tree) if isinstance(node, ast.Import) for alias in node.names}
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and node.module:
            found |= {node.module, *(f"{node.module}.{alias.name}" for alias in node.names)}
    return {name for name in found if name.split(".")[0] == "epochfence"}


def _files(module: str) -> list[Path]:
    """The module's file, and those of the packages around it, which are loaded too."""
    parts = module.split(".")[1:]
    around = [PACKAGE.joinpath(*parts[:n], "__init__.py") for n in range(len(parts) + 1)]
    return [path for path in (PACKAGE.joinpath(*parts).with_suffix(".py"), *around) if path.is_file()]


def test_an_archive_in_memory_is_an_archive() -> None:
    archive: epochfence.audit.LogSource = MemoryArchive()
    assert list(read_decisions(archive, 0)) == []


def test_a_file_given_as_an_export_gets_advice():
    with pytest.raises(UsageError, match=r"is not a directory: .* use --log file:PATH"):
        open_export(Path(__file__))
