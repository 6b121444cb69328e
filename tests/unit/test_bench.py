"""The bench measures what it says: its data set, its guard and its page tell good from bad."""

from __future__ import annotations

from collections import Counter
from itertools import pairwise
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from bench import check, report
from bench.plot import bars
from bench.profile_stages import FACTS, PARAMETERS, by_partition, time_stages, time_task
from bench.throughput import Run, Watched, first_that_counts, summary
from bench.workload import PARTITIONS, SMALL, records
from epochfence.protocol.events import Input
from epochfence.protocol.partition import Partition
from epochfence.wire.codec import NoLookup, event_decoders
from epochfence.wire.routing import partition_of

LAG_CALLS = 200


def decided(count: int) -> Counter[tuple[str, str]]:
    """Verdict and reason of each record of the data set, in the order of sending."""
    partitions = [Partition(PARAMETERS) for _ in range(PARTITIONS)]
    decoders = event_decoders(NoLookup())
    offsets: Counter[tuple[int, int]] = Counter()
    found: Counter[tuple[str, str]] = Counter()
    for sent in records(SMALL, count, lag_calls=LAG_CALLS):
        offset = offsets[sent.input, sent.partition]
        offsets[sent.input, sent.partition] += 1
        event = decoders[sent.input](sent.key, sent.value)
        at = Input(FACTS.input_topics[sent.input], sent.partition, offset, 0, "")
        decision = partitions[sent.partition].decide(event, sent.key, "", True, at)
        found[decision.verdict, decision.reason] += 1
    return found


def test_the_data_set_is_decided_as_it_tells() -> None:
    found = decided(5_000)
    assert found.keys() == {
        ("OPEN", "NONE"),
        ("COMMIT", "NONE"),
        ("FENCE", "NONE"),
        ("REJECT", "STALE_EPOCH"),
        ("REJECT", "DUPLICATE"),
    }
    assert 0.3 < found["FENCE", "NONE"] / (found["OPEN", "NONE"] - LAG_CALLS) < 0.5


def test_every_record_lies_in_its_partition_and_no_answer_comes_sooner_than_a_lag() -> None:
    sent = list(records(SMALL, 3_000, lag_calls=LAG_CALLS))
    assert all(record.partition == partition_of(record.key, PARTITIONS) for record in sent)
    moments: dict[bytes, list[int]] = {}
    for record in sent:
        moments.setdefault(record.key, []).append(record.when)
    gaps = {later - sooner for whens in moments.values() for sooner, later in pairwise(whens)}
    assert gaps == {LAG_CALLS}


def test_the_data_set_is_the_same_each_time() -> None:
    assert list(records(SMALL, 500)) == list(records(SMALL, 500))


def test_the_profile_decides_every_record() -> None:
    parts = by_partition(records(SMALL, 500))
    assert time_task(parts) > 0
    assert all(seconds > 0 for seconds in time_stages(parts).values())


def run(who: str, rate: float) -> Run:
    return Run(who, "small", 1_000, 1_000 / rate, rate, rate, None)


def test_a_ratio_is_to_the_pass_through_of_the_same_round() -> None:
    rows = summary([run("pass-through", 100), run("ours", 50), run("pass-through", 10), run("ours", 6)])
    assert {row["who"]: row["ratio_to_pass_through"] for row in rows} == {"pass-through": 1.0, "ours": 0.55}


def test_the_second_half_of_a_run_is_told_apart() -> None:
    watched = Watched([(0.0, 0), (10.0, 100), (11.0, 200)], None)
    assert (watched.decided, watched.seconds, watched.late_per_s()) == (200, 11.0, 100.0)


def test_a_run_counts_from_when_all_workers_are_there_if_that_leaves_enough_of_it() -> None:
    steady = [(float(second), 100 * second) for second in range(10)]
    assert first_that_counts(steady, 0) == 1
    assert first_that_counts(steady, 3) == 4
    assert first_that_counts(steady, 8) == 0
    nearly_done = [*steady[:4], *((float(second), 1_000 + second) for second in range(4, 12))]
    assert first_that_counts(nearly_done, 4) == 0


@pytest.mark.parametrize(
    ("name", "good", "bad"), [("cpu small", 11.9, 12.1), ("rate small", 6.6, 6.4), ("latency p50", 17.4, 17.6)]
)
def test_the_guard_notices_what_is_worse_and_nothing_else(name: str, good: float, bad: float) -> None:
    assert check.worse({name: 10.0}, {name: good}) == []
    assert len(check.worse({name: 10.0}, {name: bad})) == 1


def test_the_plot_is_a_picture_with_every_contestant() -> None:
    row = {"who": "a <b>", "events_per_s": 10, "least_events_per_s": 9, "most_events_per_s": 12}
    picture = ElementTree.fromstring(bars("title", {"heading": [row]}))
    assert "a <b>" in [text.text for text in picture.iter("{http://www.w3.org/2000/svg}text")]


def found_by_a_bench() -> dict[str, Any]:
    quantiles = {"p50": 1.0, "p99": 2.0, "p99.9": 3.0}
    starts = {"first_start_s": 1.5, "later_start_s": 1.4, "on_disk": False}
    table = {"calls": 10, "closed": False, "body_bytes": 64, "resident_bytes": 1 << 27, **starts}
    cost = {"events": 5, "events_per_s": 7, "cpu_us_per_event": 20.0}
    in_file = {"start_s": 0.4, "sync_ms": 0.2, "call_ms": quantiles, "calls_per_s": 3_000, "after_kill_s": 0.5}
    in_file |= {"rounds_calls_per_s": [3_000, 2_900, 3_100], "memory_bytes": 40 << 20}
    return {
        "file": [{"calls": 100_000, "file_bytes": 100 << 20, **in_file}],
        "machine": {"processor": "two of them"},
        "minutes": 19.6,
        "rounds": 1,
        "agreement": {"compared": 10, "differences": []},
        "throughput": summary([run("pass-through", 100), run("epochfence, 1 worker", 60), run("Kafka Streams, x", 20)]),
        "latency": {
            "rounds": 1,
            "seconds_per_round": 5.0,
            "append_to_visible_ms": [
                {"who": "ours", "events_per_s": 100, "keeps_up": True, **quantiles, "least_p50": 1.0, "most_p50": 2.0},
                {"who": "theirs", "events_per_s": 100, "keeps_up": False},
            ],
            "clients": [{"open_to_permit_ms": quantiles, "result_to_decision_ms": quantiles}],
            "fenced_tool_ms": [quantiles],
        },
        "stages": {"small": {"total": 10.0, "rest": 1.0}},
        "parts": {"events": 5, "cpu_s": {"fetch": 1.0}, "wall_s": {"fetch": 2.0}, "other_threads_cpu_s": 1.0},
        "scale": {
            "tables": [{**table, "calls": 0, **cost}, {**table, "resident_bytes": (1 << 27) + 9_000, **cost}],
            "bodies": [{"body_bytes": 64, **cost}],
            "partitions": [{"partitions": 4, **cost}],
            "history": [{"decided_events": 1, "ready_s": 2.0}],
            "disk": {"input_bytes_per_call": 1, "decision_bytes_per_call": 2, "table_bytes_per_record": 3},
            "day": {
                "calls": 43_200_000, "input_bytes": 1 << 30, "decision_bytes": 2 << 30, "table_bytes": 3 << 30,
                "memory_bytes": None,
            },
        },
    }  # fmt: skip


def test_the_page_is_written_between_its_markers_and_nowhere_else(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    page = tmp_path / "performance.md"
    page.write_text(
        f"before\n{report.BEGIN}\nold\n{report.END}\n{report.FILE_BEGIN}old{report.FILE_END}\nafter\n", "utf-8"
    )
    monkeypatch.setattr(report, "PAGE", page)
    monkeypatch.setattr(report, "PLOT", tmp_path / "throughput.svg")
    for _ in range(2):
        report.write(found_by_a_bench())
        text = page.read_text("utf-8")
        assert text.startswith(f"before\n{report.BEGIN}\n")
        assert text.endswith(f"{report.FILE_END}\nafter\n")
        assert "old" not in text
    assert "3.00 times the rate of Kafka Streams" in text
    assert "does not keep up" in text
    assert "| for a fenced tool that does nothing, one call at a time | 1.0" in text
    assert "- open, with 64 bytes of arguments: 900" in text
    assert "| 100,000 | 100 MiB | 0.40 | 0.20 | 1.00 | 2.00 | 3,000 | 2,900–3,100 | 0.50 | 40 MiB |" in text


def test_the_page_has_the_markers() -> None:
    text = report.PAGE.read_text("utf-8")
    assert text.count(report.BEGIN) == text.count(report.END) == 1
    assert text.count(report.FILE_BEGIN) == text.count(report.FILE_END) == 1
