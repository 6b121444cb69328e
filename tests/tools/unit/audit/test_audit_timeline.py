"""`epochfence audit timeline`: what happened to a call, in the terminal, as JSON, as a diagram, and as a page."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path

import pytest
from rich.cells import cell_len

from epochfence.audit.render.mermaid import render_mermaid
from epochfence.audit.render.messages import DECISION_TEMPLATES, explain_decision
from epochfence.audit.render.timeline import page
from epochfence.audit.timeline import Timeline, read_timeline, read_timelines
from epochfence.log.interface import LogRecord
from epochfence.protocol.admission import Parameters
from epochfence.protocol.vocabulary import Orphans, Reason, Verdict
from tests.support.logs.builders import Log, call, compensation, result, timeout
from tests.support.logs.incident import acted_out
from tests.support.logs.memory_archive import DECISIONS, NAMES, MemoryArchive, asked_about
from tests.support.processes.audit_verb import Said, run_audit
from tests.support.processes.pages import EVIL, Parsed

Tell = Callable[..., Said]


@pytest.fixture
def tell(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Tell:
    def run(archive: MemoryArchive, *options: str) -> Said:
        return run_audit(monkeypatch, capfd, archive, "timeline", *options)

    return run


def ghost_write(call_id: str = "7", source: str = "planner") -> MemoryArchive:
    """Opened, fenced, compensated; then its success comes late. Another call lies in between."""
    archive = MemoryArchive()
    opening = call(call_id=call_id, occurred_at_ms=archive.now_ms, source=source, orphans=Orphans.COMPENSATE)
    archive.say(opening)
    archive.say(call(call_id="other", occurred_at_ms=archive.now_ms))
    archive.say(timeout(1, call_id=call_id))
    archive.say(compensation(2, call_id=call_id, execution_id="c", source="compensator-1"))
    archive.say(result(1, call_id=call_id, execution_id="r", source=source))
    return archive


def of(archive: MemoryArchive, call_id: str = "7") -> Timeline:
    timeline = read_timeline(archive, call_id)
    assert timeline is not None
    return timeline


# ---- in the terminal --------------------------------------------------------------------------------------------


def test_the_ghost_write_as_a_person_reads_it(tell: Tell) -> None:
    said = tell(ghost_write(), "7")
    assert (said.code, said.err) == (0, "")
    story, _, events = said.out.partition("\n\n")
    assert [" ".join(line.split()) for line in story.splitlines()] == [
        "reserve timed out after 40 ms and succeeded 40 ms later. It is being undone.",
        "outcome being undone",
        "tool reserve",
        "arguments seat 12",
        "answer seat 12 held",
        "key 7@0",
        "uuid 48fe8ea1-5e72-57be-ba97-32e82c50c459",
    ]
    head, _, *rest = events.splitlines()
    assert head == "call 7, partition 0: 4 decisions, COMMITTED in epoch 3, unsettled"
    words = " ".join(" ".join(rest).split())
    for told in (
        "said TOOL_CALL by the planner, calls itself planner, token none",
        "decided OPEN. Opened: epoch 1 is live, and the tool may run.",
        "released CALL reserve with token (0, 1), attempt 1, key 7@0, 7 B of arguments, to be run by gateway",
        "said TIMEOUT DEADLINE by the planner, calls itself planner, token (?, 1)",
        "decided FENCE. Fenced: epoch 2 is live now. Answers for older epochs are rejected.",
        "decided COMMIT. Committed: the compensation of epoch 2 decides the call. Its outcome is OK.",
        "said RESULT SUCCESS by the gateway, calls itself planner, token (0, 1)",
        "decided REJECT STALE_EPOCH. Rejected: epoch 1 is over, and epoch 3 is live. "
        "It reports an effect that no commit covers. The call is unsettled: any late effect must be undone.",
        "then COMMITTED, epoch 3 live, unsettled",
    ):
        assert told in words
    assert [line.split()[1] for line in rest if line.startswith("seq ")] == ["1", "3", "4", "5"]


def test_foreign_text_is_printable_and_no_line_is_wider_than_100(tell: Tell) -> None:
    said = tell(ghost_write(EVIL[:40], EVIL), EVIL[:40])
    assert said.code == 0
    assert not {"\x1b", "\u202e"} & set(said.out)
    assert [line for line in said.out.splitlines()[1:] if cell_len(line) > 100] == []


def test_the_id_of_the_call_is_whole(tell: Tell) -> None:
    call_id = "x" * 200
    assert tell(ghost_write(call_id), call_id).out.partition("\n\n")[2].splitlines()[:2] == [
        f"call {call_id}",
        "partition 0: 4 decisions, COMMITTED in epoch 3, unsettled",
    ]


def test_a_call_that_does_not_exist_is_a_sentence(tell: Tell) -> None:
    said = tell(ghost_write(), "8\x1b")
    assert (said.code, said.out) == (1, "")
    (line,) = said.err.splitlines()
    assert r"there is no decision about call '8\x1b'." in line


def test_one_way_to_show_it_at_a_time(tell: Tell) -> None:
    said = tell(ghost_write(), "7", "--json", "--mermaid")
    assert (said.code, said.out) == (2, "")
    assert "choose one" in said.err


def test_poison_and_deleted_inputs_are_said(tell: Tell) -> None:
    archive = ghost_write()
    archive.say(b"no avro")
    del archive.topics[NAMES[2]][0]
    words = " ".join(tell(archive, "7").out.split())
    assert "said undecodable bytes by the sender, token none; its record is not shown: it does not decode" in words
    assert "RESULT SUCCESS by the gateway, token (?, 1); its record is not shown: it was deleted" in words


def test_a_damaged_decision_is_refused_with_its_place(tell: Tell) -> None:
    archive = ghost_write()
    archive.topics[DECISIONS][2] = archive.topics[DECISIONS][2]._replace(value=b"nonsense")
    said = tell(archive, "7")
    assert (said.code, said.out) == (4, "")
    assert "m.decisions[0]@2 is not a valid decision" in said.err


def test_far_apart_inputs_are_fetched_one_by_one_and_near_ones_together() -> None:
    archive = MemoryArchive()
    archive.say(call(occurred_at_ms=archive.now_ms))
    archive.say(result(1, execution_id="z"))
    archive.say(*[result(1, call_id=f"x{n}") for n in range(4_999)])
    archive.say(result(1, execution_id="a"), result(1, execution_id="b"))
    reads: list[tuple[str, int, int]] = []
    real = archive.read
    archive.read = lambda topic, start, end: reads.append((topic, start, end)) or real(topic, start, end)  # type: ignore[method-assign, func-returns-value]
    archive.say(result(1, execution_id="c"))
    assert len(of(archive).moments) == 5
    assert [read for read in reads if read[0] == NAMES[2]] == [(NAMES[2], 0, 1), (NAMES[2], 5_000, 5_003)]


def test_a_range_is_read_and_no_more_and_it_is_said(tell: Tell, tmp_path: Path) -> None:
    archive = ghost_write()  # its decisions: at 1,000,020 ms, then 060, 080, 100; the other call's at 040
    read: list[tuple[str, int, int]] = []
    real = archive.read
    archive.read = lambda topic, start, end: read.append((topic, start, end)) or real(topic, start, end)  # type: ignore[method-assign, func-returns-value]
    archive.find_offset_by_time = lambda topic, timestamp_ms: {1_000_060: 2, 1_000_100: 4}[timestamp_ms]  # type: ignore[attr-defined]
    within = ("--since", "1970-01-01T00:16:40.060Z", "--until", "1970-01-01T00:16:40.100Z")
    said = tell(archive, "7", *within)
    assert said.code == 0
    assert [line.split()[1] for line in said.out.splitlines() if line.startswith("seq ")] == ["3", "4"]
    shown = "only what was decided from 1970-01-01 00:16:40.060 UTC to 1970-01-01 00:16:40.100 UTC"
    assert f"in part: {shown}" in said.out.splitlines()
    assert [(start, end) for topic, start, end in read if topic == DECISIONS] == [(4, 5), (0, 4)], (
        "the times after the range, for a clock that stepped back; then from a little earlier, for the checkpoint"
    )
    told = json.loads(tell(archive, "7", *within, "--json").out)
    assert told["range"] == {"since_ms": 1_000_060, "until_ms": 1_000_100}
    assert tell(archive, "7", *within, "--html", str(tmp_path / "p.html")).code == 0
    assert f"{shown} is shown" in (tmp_path / "p.html").read_text("utf-8")


def test_a_call_that_does_not_occur_in_a_range_is_a_sentence(tell: Tell) -> None:
    said = tell(ghost_write(), "7", "--since", "1970-01-01T00:33:20Z")
    assert (said.code, said.out) == (1, "")
    assert "there is no decision about call '7' in this range" in said.err


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (("--since", "2026-12-01T10:00:00"), "has no time zone"),
        (("--since", "0", "--until", "0"), "range is empty"),
        (("--until", "soon"), "is not a valid time"),
    ],
)
def test_a_range_that_cannot_be_is_wrong_use(tell: Tell, options: tuple[str, ...], words: str) -> None:
    said = tell(ghost_write(), "7", *options)
    assert (said.code, said.out) == (2, "")
    assert words in said.err


@pytest.mark.parametrize(
    ("offset", "words"),
    [
        (3, "call_seq 4 of incarnation 0 follows call_seq 2"),
        (0, "its decisions before call_seq 2 are missing"),
    ],
)
def test_a_decision_that_is_missing_inside_is_said_in_every_output(
    offset: int, words: str, tell: Tell, tmp_path: Path
) -> None:
    archive = ghost_write()
    del archive.topics[DECISIONS][offset]
    file = tmp_path / "p.html"
    outputs = [tell(archive, "7", *options) for options in ((), ("--json",), ("--mermaid",), ("--html", str(file)))]
    assert [(said.code, said.err.count("\n")) for said in outputs] == [(1, 1)] * 3 + [(1, 2)]  # and "wrote"
    assert all(words in said.err for said in outputs)
    shown, told, drawn, _ = outputs
    assert "in part: " in shown.out
    assert words in " ".join(shown.out.split())
    assert words in json.loads(told.out)["lacks"]
    assert words in drawn.out
    assert words in file.read_text("utf-8")


def _drop_the_last(records: list[LogRecord]) -> None:
    del records[4]


def _hide_the_last(records: list[LogRecord]) -> None:
    records[4] = records[4]._replace(key=b"other")


@pytest.mark.parametrize(
    ("damage", "words"),
    [
        (_drop_the_last, "a later decision is missing, which may be about it: offset 5 has seq 6, where 5 should be"),
        (
            _hide_the_last,
            "a later decision is missing, which may be about it: the record at offset 4 is not a decision",
        ),
    ],
)
def test_a_decision_that_call_seq_does_not_betray_is_said_to_be_missing(
    damage: Callable[[list[LogRecord]], None], words: str, tell: Tell
) -> None:
    archive = ghost_write()
    archive.say(timeout(1, call_id="other"))
    damage(archive.topics[DECISIONS])
    said = tell(archive, "7")
    assert said.code == 1
    assert words in said.err
    assert "in part: " in said.out


def test_decisions_of_newer_rules_are_left_to_a_newer_version(tell: Tell) -> None:
    archive = ghost_write()
    archive.edit(2, rules_version=5)
    said = tell(archive, "7")
    assert (said.code, said.out) == (2, "")
    assert "was decided under rules_version 5, but this version supports up to 4" in said.err


def test_a_second_life_whose_opening_is_missing_is_said() -> None:
    archive = MemoryArchive(Parameters(retention_ms=50))
    archive.say(call(occurred_at_ms=archive.now_ms))
    archive.say(result(1))
    archive.say(*[result(1, call_id="8", execution_id=str(n)) for n in range(8)])
    archive.say(call(occurred_at_ms=archive.now_ms))
    archive.say(result(1, incarnation=1))
    assert of(archive).lacks is None
    del archive.topics[DECISIONS][-2]
    assert of(archive).lacks == "call_seq 2 of incarnation 1 follows call_seq 2 of incarnation 0"


@pytest.mark.parametrize("seed", range(3))
def test_of_a_whole_log_no_timeline_lacks_anything(seed: int) -> None:
    archive = acted_out(seed)
    timelines = read_timelines(archive, 0, {decision.call_id for decision in archive.decisions()})
    assert len(timelines) > 3
    assert {timeline.lacks for timeline in timelines.values()} == {None}


def test_a_question_is_left_out() -> None:
    archive = asked_about()
    timeline = of(archive)
    assert [moment.decision.verdict for moment in timeline.moments] == ["OPEN", "COMMIT"]
    assert (len(timeline.decided), timeline.lacks) == (4, None)
    assert read_timeline(archive, "nobody") is None


# ---- JSON -------------------------------------------------------------------------------------------------------


def test_json_has_all_of_it(tell: Tell) -> None:
    said = tell(ghost_write(), "7", "--json")
    assert said.code == 0
    told = json.loads(said.out)
    assert (told["type"], told["call_id"], told["partition"]) == ("timeline", "7", 0)
    assert [moment["decision"]["seq"] for moment in told["moments"]] == [1, 3, 4, 5]
    late = told["moments"][-1]
    assert (late["speaker"], late["source"], late["token"]) == ("gateway", "planner", "(0, 1)")
    assert late["event"]["payload"] == "seat 12 held"
    assert late["decision"]["reason"] == "STALE_EPOCH"
    assert late["released"].startswith("COMPENSATE reserve with token (0, 3)")
    assert late["sentence"].startswith("Rejected: epoch 1 is over, and epoch 3 is live.")


# ---- sentences --------------------------------------------------------------------------------------------------


def test_everything_that_is_decided_in_the_acceptance_cases_has_a_sentence() -> None:
    cases = (Path(__file__).parents[3] / "vectors" / "fold_cases.jsonl").read_text("utf-8").splitlines()
    decided = set()
    for case in map(json.loads, cases):
        for decision in case["decisions"]:
            decided.add((Verdict(decision["verdict"]), Reason(decision["reason"])))
    assert len(decided) > 15
    assert decided <= DECISION_TEMPLATES.keys()


def test_every_reason_but_the_two_that_no_fold_gives_has_a_sentence() -> None:
    told = {reason for _, reason in DECISION_TEMPLATES}
    assert set(Reason) - told == {Reason.REPAIRED, Reason.UNRECOGNIZED}
    assert {verdict for verdict, _ in DECISION_TEMPLATES} == set(Verdict) - {Verdict.UNRECOGNIZED}


def test_a_tool_call_for_an_existing_id_is_not_called_a_contradiction() -> None:
    assert "exists already" in explain_decision(Log(call(), call(idempotency_key="another")).decisions[-1])


def test_a_verdict_of_a_newer_writer_is_said_to_be_unknown() -> None:
    (decision,) = Log(call()).decisions
    decision.verdict = Verdict.UNRECOGNIZED
    assert explain_decision(decision) == "UNRECOGNIZED NONE: a newer version of epochfence explains it."


# ---- Mermaid ----------------------------------------------------------------------------------------------------


def test_a_diagram_of_the_ghost_write(tell: Tell) -> None:
    said = tell(ghost_write(), "7", "--mermaid")
    lines = [line.strip() for line in said.out.splitlines()]
    assert lines[0] == "sequenceDiagram"
    assert "participant compensator" in lines
    assert "planner->>processor: TOOL_CALL by planner" in lines
    assert "processor->>gateway: CALL in epoch 1, reserve" in lines
    assert "gateway-xprocessor: RESULT SUCCESS under (0, 1) by planner" in lines
    assert any(line.startswith("Note over processor: seq 5 REJECT STALE_EPOCH<br/>") for line in lines)


def test_no_foreign_text_is_syntax_in_a_diagram() -> None:
    drawn = render_mermaid(of(ghost_write("7", EVIL)))
    ours = re.sub(r"#\d+;|<br/>|->>", "", drawn)
    assert not set('<>"\x1b\u202e;#{}') & set(ours)


# ---- the page ---------------------------------------------------------------------------------------------------


def test_a_page_shows_the_labels_of_its_call() -> None:
    archive = MemoryArchive()
    archive.say(call(occurred_at_ms=archive.now_ms, labels={"order": "4711", "payload": "x"}))
    assert {"reserve for order 4711 is running.", "labels.payload"} <= set(Parsed(page(of(archive))).text)


def test_a_page_of_the_ghost_write(tmp_path: Path, tell: Tell) -> None:
    file = tmp_path / "call.html"
    said = tell(ghost_write(), "7", "--html", str(file))
    assert (said.code, said.out, said.err) == (0, "", f"epochfence: wrote {file}\n")
    parsed = Parsed(file.read_text("utf-8"))
    assert [a["href"] for a in parsed.of("a")] == ["#seq-1", "#seq-3", "#seq-4", "#seq-5"]
    assert [d["id"] for d in parsed.of("details")] == ["seq-1", "seq-3", "seq-4", "seq-5"]
    rejected = [a["href"] for a in parsed.of("a") if "rejected-moment" in (a["class"] or "")]
    assert rejected == ["#seq-5"]
    bands = [text for text in parsed.text if re.fullmatch(r"epoch \d", text)]
    assert bands == ["epoch 1", "epoch 2", "epoch 3"]
    assert parsed.text.index("seat 12") < parsed.text.index("seat 12 held") < parsed.text.index("epoch 1")


def test_bands_tell_two_lives_of_a_call_apart() -> None:
    archive = MemoryArchive(Parameters(retention_ms=50))
    archive.say(call(occurred_at_ms=archive.now_ms))
    archive.say(result(1))
    archive.say(*[result(1, call_id="8", execution_id=str(n)) for n in range(8)])
    archive.say(call(occurred_at_ms=archive.now_ms))
    texts = Parsed(page(of(archive))).text
    assert [text for text in texts if text.startswith("epoch 1, ")] == [
        "epoch 1, incarnation 0",
        "epoch 1, incarnation 1",
    ]


def test_a_page_needs_no_network_and_no_foreign_text_is_markup() -> None:
    text = page(of(ghost_write(EVIL[:60], EVIL), EVIL[:60]))
    parsed = Parsed(text)
    assert len(parsed.of("script")) == 1
    assert not [a for _, a in parsed.tags if {"src", "onclick", "style"} & a.keys()]
    assert all(a["href"] is not None and a["href"].startswith("#") for a in parsed.of("a"))
    assert not set("\x1b\u202e") & set(text)
    assert re.findall(r"https?://[^\"]+", text) == ["http://www.w3.org/2000/svg"]
    policy = parsed.of("meta")[1]["content"]
    assert policy is not None
    assert policy.startswith("default-src 'none'; style-src 'sha256-")


def test_a_file_that_cannot_be_written_is_wrong_use(tmp_path: Path, tell: Tell) -> None:
    said = tell(ghost_write(), "7", "--html", str(tmp_path))
    assert said.code == 2
    assert said.err.startswith(f"epochfence: cannot write {tmp_path}: ")
