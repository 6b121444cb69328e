"""The bench measures what it says: its data set, its guard and its page tell good from bad."""

from __future__ import annotations

import asyncio
import json
import random
from collections import Counter
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest

from bench import check
from bench.__main__ import SECTIONS, Section, main
from bench.calls.release_comparison import Row, Timed
from bench.harness import beside_release, probe, report
from bench.harness.backlog import Expectations, first_fault, noted
from bench.harness.watching import Look, second_half
from bench.harness.workload import FENCED, PARTITIONS, REGISTERED, SMALL, Mix, fenced_story, records
from bench.processor import latency, rebalance, scale, throughput
from bench.processor.profile_task import PARAMETERS, by_partition, profile
from epochfence import Fence, fenced
from epochfence.log.file.database import LogFile
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event, Input, ToolCall, build_state_query_event
from epochfence.protocol.ledgers import LedgerVerdict, is_ledger_request, parse_ledger_response
from epochfence.protocol.partition import Partition
from epochfence.protocol.vocabulary import Reason, Verdict
from epochfence.wire.codec import DecisionEncoder, NoLookup, build_event_decoders
from epochfence.wire.routing import partition_for_key
from epochfence.wire.schemas import INPUT_TOPICS
from tests.support.logs.builders import call

LAG_CALLS = 200


def decided(count: int, mix: Mix = SMALL) -> tuple[list[Decision], Expectations]:
    """The decision about each record of the data set, in the order of sending, and what the data set expects."""
    partitions = [Partition(PARAMETERS) for _ in range(PARTITIONS)]
    decoders = build_event_decoders(NoLookup())
    offsets: Counter[tuple[int, int]] = Counter()
    decisions, expected = [], {}
    for sent in noted(records(mix, count, lag_calls=LAG_CALLS), "", expected):
        offset = offsets[sent.input, sent.partition]
        offsets[sent.input, sent.partition] += 1
        event = decoders[sent.input](sent.key, sent.value)
        at = Input(INPUT_TOPICS[sent.input], sent.partition, offset, 0, "")
        decisions.append(partitions[sent.partition].decide(event, sent.key, "", True, at))
    return decisions, expected


def encoded(decisions: list[Decision]) -> list[bytes]:
    encoder = DecisionEncoder()
    return [
        encoder.build_value(encoder.encode_for_chain(decision), encoder.encode_trailer(0, None))
        for decision in decisions
    ]


def test_the_data_set_is_decided_as_it_tells() -> None:
    decisions, expected = decided(5_000)
    assert first_fault(encoded(decisions), expected) is None
    found = Counter((decision.verdict, decision.reason) for decision in decisions)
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
    assert all(record.partition == partition_for_key(record.key, PARTITIONS) for record in sent)
    moments: dict[bytes, list[int]] = {}
    for record in sent:
        moments.setdefault(record.key, []).append(record.when)
    gaps = {later - sooner for whens in moments.values() for sooner, later in pairwise(whens)}
    assert gaps == {LAG_CALLS}


def test_the_data_set_is_the_same_each_time() -> None:
    assert list(records(SMALL, 500)) == list(records(SMALL, 500))


@pytest.mark.parametrize("mix", [SMALL, FENCED, REGISTERED], ids=lambda mix: mix.name)
def test_the_profile_decides_every_record(mix: Mix) -> None:
    assert profile(by_partition(records(mix, 2_000, lag_calls=50))).decisions == 2_000


def test_a_failover_with_a_lost_table_or_a_lost_or_repeated_answer_does_not_count() -> None:
    def answers(events: list[Event]) -> list[Decision]:
        partition = Partition(PARAMETERS)
        return [
            partition.decide(event, b"7", "7", True, Input("", 0, max(0, offset), 0, ""))
            for offset, event in enumerate(events, 3 - len(events))
        ][-3:]

    questions: list[Event] = [build_state_query_event("probe", "7", "bench", 0)] * 3
    good = answers([call(), *questions])
    assert probe.first_fault(good, 3) is None
    assert "not in the table" in probe.first_fault(answers(questions), 3)
    assert "no answer" in probe.first_fault(good, 4)
    assert "twice" in probe.first_fault([*good[:2], good[1]], 3)
    assert "was lost" in probe.first_fault([*good[:2], replace(good[2], call_seq=good[1].call_seq)], 3)


def test_a_join_of_kafka_streams_has_no_figure() -> None:
    stalls = {"SIGTERM": [1.0], "`kill -9`": [11.0], "join": [2.0], "kept partitions": [0.5]}
    text = rebalance.render(dict.fromkeys(rebalance.CASES[:2], stalls))
    assert "| standbys | 1,000,000 | 1.00 | 2.00 | 11.00 | 0.50 |" in text
    assert "| Kafka Streams with a standby | 1,000,000 | 1.00 | – | 11.00 | 0.50 |" in text


def test_the_fenced_calls_are_decided_as_they_tell_and_no_request_is_refused() -> None:
    decisions, expected = decided(5_000, FENCED)
    assert first_fault(encoded(decisions), expected) is None
    assert {answer.verdict for answer in map(parse_ledger_response, decisions) if answer} == {
        LedgerVerdict.APPENDED,
        LedgerVerdict.READ,
    }
    assert Verdict.SETTLE in {decision.verdict for decision in decisions}


def test_the_fenced_calls_have_the_events_that_a_fence_sends(tmp_path: Path) -> None:
    @fenced(undo=lambda call: None)
    async def reserve_seat(seat: str) -> str:
        return seat

    async def call_once() -> None:
        async with Fence.open([reserve_seat], connection=f"file:{tmp_path}/log", tenant=None) as fence:
            with fence.step("thread", step=1, tool_call_id="call_1"):
                await reserve_seat("1A")

    def shape(event: Event) -> tuple[object, ...]:
        if not isinstance(event, ToolCall):
            return (type(event).__name__,)
        entry = json.loads(event.arguments) if is_ledger_request(event) else {}
        kind = event.call_id.split("/")[is_ledger_request(event)]
        has_own_key = event.idempotency_key.startswith(f"{event.call_id}@")
        return (
            kind,
            event.tool,
            event.orphans,
            event.max_epochs,
            has_own_key or event.idempotency_key,
            *event.labels,
            *entry,
        )

    asyncio.run(call_once())
    log = LogFile(tmp_path / "log")
    sent = [
        decode(key, value)
        for topic, decode in zip(INPUT_TOPICS, build_event_decoders(NoLookup()), strict=True)
        for number in range(log.topic_metadata.partition_count)
        for _, _, key, value in log.read_rows(topic, number, 0, 9)
    ]
    log.close()
    sent = [event for event in sent if "/~tenants/" not in event.call_id]  # a fence asks that once, when it opens
    requests, _, story_of = fenced_story(0, b"{}", 0, random.Random(1))
    assert Counter(map(shape, sent)) == Counter(map(shape, [*requests, *(event for event, _ in story_of(0))]))


def test_the_readme_states_the_ratio_of_the_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    readme = report.README.read_text("utf-8")
    small = report.PAGE.read_text("utf-8").partition(report.begin("small"))[2].partition(report.END)[0]
    assert set(report.RATIO_TO_STREAMS.findall(small)) == {report.RATIO_TO_STREAMS.search(readme)[0]}
    monkeypatch.setattr(report, "README", tmp_path / "README.md")
    report.README.write_text(readme, "utf-8")
    report.write_ratio_to_readme(throughput.render(runs("epochfence", 77_000) + runs("Kafka Streams", 10_000)))
    assert report.RATIO_TO_STREAMS.findall(report.README.read_text("utf-8")) == [
        "7.7 times the warm rate of Kafka Streams"
    ]


def test_a_row_beside_the_release_has_a_ratio_only_with_both_figures() -> None:
    assert beside_release.row("start", {"old": [6.0], "new": [3.0]}) == ["start", 6.0, 3.0, 0.5]
    assert beside_release.row("start", {"old": [None], "new": [3.0]}) == ["start", None, 3.0, None]


def test_a_row_beside_the_release_has_the_range_of_rounds_that_differ_much() -> None:
    rounds = {"old": [4.0, 4.0, 4.0], "new": [8.0, 7.0, 6.0]}
    assert beside_release.row("rate", rounds) == ["rate", 4.0, "6.0 to 8.0", "1.5 to 2.0"]


def test_the_disk_of_a_topic_leaves_out_what_an_earlier_round_has_deleted(tmp_path: Path) -> None:
    for partition, size in (("decisions-0", 3), ("decisions-11", 4), ("decisions-0.5f0c-delete", 100)):
        (tmp_path / partition).mkdir()
        (tmp_path / partition / "0.log").write_bytes(bytes(size))
    assert scale.bytes_on_disk(tmp_path, "decisions") == 7


def test_a_run_with_a_wrong_missing_repeated_or_unreadable_decision_does_not_count() -> None:
    decisions, expected = decided(300)
    values = encoded(decisions)
    rejected = encoded([replace(decisions[-1], verdict=Verdict.REJECT, reason=Reason.UNDECODABLE)])
    assert "got REJECT UNDECODABLE" in first_fault([*values[:-1], *rejected], expected)
    assert "no decision" in first_fault(values[:-1], expected)
    assert "out of its turn" in first_fault(values[1:], expected)
    assert "twice" in first_fault([*values[:-1], values[0]], expected)
    assert "does not decode" in first_fault([*values[:-1], values[-1][:-2]], expected)


def test_only_the_second_half_of_a_run_counts() -> None:
    looks = [Look(0.0, 0, 0.0), Look(9.0, 50, 9.0), Look(10.0, 100, 10.0), Look(11.0, 200, 11.0)]
    assert second_half(looks) == (looks[2], looks[3])


def runs(who: str, *rates: float, busy_share: float = 0.0) -> list[throughput.Run]:
    return [throughput.Run(who, "small", 1_000, rate, 1e6 / rate, busy_share) for rate in rates]


def test_the_ratio_is_between_the_best_counts_of_both_programs() -> None:
    ours = runs("epochfence, 1 worker", 50_000) + runs("epochfence, 2 workers", 90_123)
    text = throughput.render(ours + runs("Kafka Streams, 1 thread", 45_000) + runs("Kafka Streams, 2 threads", 9_000))
    assert "| epochfence, 2 workers | 90,000 | 11 |" in text
    assert "2.0 times the warm rate" in text


def test_the_ratio_to_kafka_streams_leaves_out_no_round() -> None:
    text = throughput.render(runs("epochfence", 80, 100, 100, 100, 120) + runs("Kafka Streams", *[100] * 5))
    assert "0.80 to 1.2 times the warm rate" in text


def test_registry_framing_is_compared_with_the_default_framing_and_is_not_the_best_row() -> None:
    ours = runs("epochfence, 2 workers", 100_000) + runs("registry framing: epochfence, 2 workers", 110_000)
    text = throughput.render(ours + runs("Kafka Streams, 2 threads", 50_000))
    assert "With registry framing it has 1.1 of its rate" in text
    assert "2.0 times the warm rate" in text


def test_the_guard_demands_nine_tenths_of_the_default_framings_rate() -> None:
    expected = json.loads(check.EXPECTED.read_text())
    assert check.worse(expected, {"framing rate": 0.91}) == {}
    assert check.worse(expected, {"framing rate": 0.89}).keys() == {"framing rate"}


def test_the_guard_has_a_baseline_of_the_largest_bodies_for_each_kind_of_cpu() -> None:
    expected = json.loads(check.EXPECTED.read_text())
    slow, fast = (check.name_baseline(check.HUGE, bytes_per_s) for bytes_per_s in (300e6, 1_500e6))
    assert expected[f"cpu {slow}"] > expected[f"cpu {fast}"]
    assert expected[f"rate {slow}"] < expected[f"rate {fast}"]
    assert f"cpu {check.name_baseline(check.SMALL, 300e6)}" in expected


def test_the_share_of_the_pass_through_needs_no_other_peer() -> None:
    text = throughput.render(runs("pass-through", 10_000) + runs("epochfence, 2 workers", 7_000))
    assert "0.70 of the rate of the pass-through" in text
    assert "Kafka Streams" not in text


def test_a_decision_is_compared_with_a_bare_transaction_and_with_the_better_kafka_streams() -> None:
    p50s = {"pass-through": 10.0, "epochfence, 1 worker": 12.0, "Kafka Streams, 1 ms": 24.0, "Kafka Streams, 9 ms": 8.0}
    measured = {(100, name): [{"p50": ms, "p99": 50.0}] for name, ms in p50s.items()}
    assert "| epochfence, 1 worker | 12 | 50 | 1.2 |" in latency.render(measured)
    assert "is 1.5 at 100 events/s" in latency.ratios_to_streams(measured)


@pytest.mark.parametrize("error", [SystemExit("wrong decisions"), OSError("no space")])
def test_a_failed_section_loses_no_other(error: BaseException, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(rounds: int, few: bool) -> str:
        raise error

    written: dict[str, str] = {}
    good = Section(lambda rounds, few: f"after {len(written)}", 1)
    monkeypatch.setattr("bench.__main__.SECTIONS", {"a": good, "b": Section(fail, 1), "c": good})
    monkeypatch.setattr("bench.__main__.is_compiled", lambda: True)
    monkeypatch.setattr("sys.argv", ["bench", "--write"])
    monkeypatch.setattr(report, "write", written.__setitem__)
    with pytest.raises(SystemExit, match=r"not measured: b$"):
        main()
    assert written == {"a": "after 0", "c": "after 1"}


def test_rounds_that_differ_much_give_their_range_and_no_median() -> None:
    streams = runs("Kafka Streams, 1 thread", 27_000, 62_000) + runs("Kafka Streams, 2 threads", 20_000, 20_000)
    text = throughput.render(runs("epochfence, 1 worker", 50_000, 52_000) + streams)
    assert "| Kafka Streams, 1 thread | 27,000 to 62,000 | 16 to 37 |" in text
    assert report.RATIO_TO_STREAMS.search(text)[0] == "0.84 to 1.9 times the warm rate of Kafka Streams"
    assert report.figure([-0.44]) is None
    assert report.steady([-0.44]) is None


def test_a_busy_machine_gives_cpu_time_and_no_rate() -> None:
    text = throughput.render(runs("epochfence", 50_000, busy_share=0.9) + runs("Kafka Streams", 25_000, busy_share=0.7))
    assert "| epochfence | 20 |" in text
    assert "CPU time is 0.50 times" in text
    assert "other load 80%" in text
    assert "warm" not in text


@pytest.mark.parametrize(
    ("name", "good", "bad"),
    [
        ("cpu small", 12.4, 12.6),
        ("rate small", 6.6, 6.4),
        ("latency p50", 17.4, 17.6),
        ("memory closed call", 11.4, 11.6),
        ("function calls, windowed turn after 20 calls, with ids", 11.4, 11.6),
        ("round trips, no call, with ids", 10, 11),
        ("searches, resuming after 10 calls, with ids", 10, 11),
    ],
)
def test_the_guard_notices_what_is_worse_and_nothing_else(name: str, good: float, bad: float) -> None:
    assert check.worse({name: 10.0}, {name: good}) == {}
    assert len(check.worse({name: 10.0}, {name: bad})) == 1


@pytest.mark.parametrize(("values", "fails"), [([1.0, 2.0, 1.1], False), ([2.0, 1.0, 1.3], True)])
def test_one_round_neither_fails_nor_passes_the_guard(values: list[float], fails: bool) -> None:
    found = check.take_medians({"cpu small": value} for value in values)
    assert bool(check.worse({"cpu small": 1.0}, found)) is fails


@pytest.mark.parametrize(("took_s", "is_within"), [([1.2], True), ([1.3], False), ([], False)])
def test_a_call_that_is_slower_than_its_limit_or_has_failed_is_not_ok(took_s: list[float], is_within: bool) -> None:
    row = Row(Timed("new", None, took_s=took_s), Timed("old", None, took_s=[1.0]), 1.25)
    assert row.is_within_limit is is_within


@pytest.mark.parametrize("section", SECTIONS)
def test_a_section_is_written_between_its_markers_and_nowhere_else(
    section: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = {tmp_path / page.name: page.read_text("utf-8") for page in report.PAGES}
    for page, text in expected.items():
        page.write_text(text, "utf-8")
    monkeypatch.setattr(report, "PAGES", tuple(expected))
    ((target, text),) = ((page, text) for page, text in expected.items() if report.begin(section) in text)
    start = text.index(report.begin(section)) + len(report.begin(section))
    expected[target] = f"{text[:start]}\n\nnew\n\n{text[text.index(report.END, start) :]}"
    for _ in range(2):
        report.write(section, "new")
        assert {page: page.read_text("utf-8") for page in expected} == expected
    assert "".join(expected.values()).count("<!-- made by") == len(SECTIONS)


@pytest.mark.parametrize(
    ("middles", "is_steady"),
    [
        ([9.0, 9.0, 9.0], False),
        ([50.0, 20.0, 12.0, 9.0], False),
        ([50.0, 9.0, 9.5, 8.0, 9.1], False),
        ([50.0, 9.0, 9.5, 8.8, 9.1], True),
        ([float("inf")] * 5, False),
    ],
)
def test_a_broker_is_warm_when_its_transactions_stop_getting_faster(middles, is_steady):
    assert latency.is_steady(middles) is is_steady


def test_noisy_latency_is_a_range_and_a_row_without_figures_is_left_out() -> None:
    fast = {"p50": 5.0, "p99": 50.0}
    slow = {"p50": 10.0, "p99": 90.0}
    measured = {(100, "pass-through"): [fast, fast], (100, "noisy"): [fast, slow], (100, "incomplete"): [fast, None]}
    table = latency.render(measured)
    assert "| noisy | 5.0 to 10 | 50 to 90 |" in table
    assert "incomplete" not in table


def test_many_rounds_give_the_range_of_their_middle_half():
    assert report.figure([1, 10, 11, 12, 90]) == 11
    assert report.figure([1, 2, 10, 11, 12, 20, 80, 90]) == "10 to 20"
