"""`epochfence audit report` as a person and a script get it: in the terminal, as JSON, and as a page."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
from collections.abc import Callable
from pathlib import Path
from urllib.parse import unquote

import pytest
from rich.cells import cell_len

from epochfence import Fence, fenced
from epochfence.audit.live_sources import FileSource
from epochfence.audit.render.report import MAX_CALLS_PER_LIST, render_report_page, to_timeline_file_name, write_pages
from epochfence.audit.report_builder import make_report
from epochfence.protocol.vocabulary import Orphans, Outcome
from epochfence.text.formatting import shell_quote
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.incident import acted_out
from tests.support.logs.memory_archive import MemoryArchive, asked_about
from tests.support.processes.audit_verb import Said, run_audit
from tests.support.processes.browser import runs_a_foreign_script, show, tab, without_policy
from tests.support.processes.pages import EVIL, Parsed

Tell = Callable[..., Said]
EVIL_ID = EVIL[:80]
"""As long as an id may be: 256 bytes."""


@pytest.fixture
def tell(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Tell:
    def run(archive: MemoryArchive, *options: str) -> Said:
        return run_audit(monkeypatch, capfd, archive, "report", *options)

    return run


def incident(call_id: str = "7", tool: str = "reserve") -> MemoryArchive:
    """One call with a ghost write, unsettled; one escalated; one that is compensated twice under a key."""
    archive = MemoryArchive()
    archive.say(call(call_id=call_id, tool=tool, occurred_at_ms=archive.now_ms, orphans=Orphans.COMPENSATE))
    archive.say(timeout(1, call_id=call_id))
    archive.say(compensation(2, call_id=call_id, execution_id="c"))
    archive.say(result(1, call_id=call_id, execution_id="r"))
    opened = call(call_id="e", tool=tool, max_epochs=2, occurred_at_ms=archive.now_ms)
    archive.say(opened)
    archive.say(timeout(1, call_id="e"))
    archive.say(compensation(2, Outcome.FAILED, call_id="e", incarnation=1))
    archive.say(call(call_id="d", occurred_at_ms=archive.now_ms))
    archive.say(timeout(1, call_id="d"))
    archive.say(compensation(2, call_id="d", incarnation=2, execution_id="c1"))
    archive.say(compensation(2, call_id="d", incarnation=2, execution_id="c2"))
    return archive


# ---- in the terminal --------------------------------------------------------------------------------------------


def test_an_incident_as_a_person_reads_it(tell: Tell) -> None:
    said = tell(incident(), "--calls")
    assert (said.code, said.err) == (0, "")
    words = [" ".join(line.split()) for line in said.out.splitlines()]
    assert "3 calls: 3 opened in the range, 0 before it, 0 cancelled before they opened." in " ".join(words)
    for told in (
        "unsettled calls 1 a possible late effect is not undone yet",
        "escalated calls 1 no epoch is left: a person must act",
        "double compensations 1 a compensator ran twice for one key",
        "orphaned effects 1 rejected results that may mean an effect",
        "late results 1 rejected as stale: p50 40 ms, p99 40 ms, max 40 ms",
        "ghost writes 1 of a planner without epochs; 1 rejected here, 0 accepted",
        "open to commit 2 calls: p50 40 ms, p99 40 ms, max 40 ms",
        "REJECT DOUBLE_COMPENSATION 1",
        "COMMIT 2",
        "ESCALATE EPOCHS_EXHAUSTED 1",
        "epochfence audit timeline 7",
        "epochfence audit timeline e",
    ):
        assert told in words, told
    assert any(line.startswith("e reserve 0 ESCALATED 2 1970-01-01 00:16:40.140 UTC") for line in words)
    assert "seat" not in said.out


def test_each_call_counts_once_and_groups_stand_for_lists_of_ids(tell: Tell) -> None:
    words = [" ".join(line.split()) for line in tell(incident()).out.splitlines()]
    begin = words.index("TOOL CALLS RUNNING DONE FAILED ERROR BEING UNDONE UNDONE KEPT NEEDS A PERSON")
    assert words[begin + 2 : begin + 9] == [
        "reserve 3 0 0 0 0 1 1 0 1",
        "",
        "needs a person, 1 of reserve: timed out; the undo fails",
        "epochfence audit timeline e",
        "undone, 1 of reserve: timed out; the tool never answered",
        "being undone, 1 of reserve: timed out",
        "epochfence audit timeline 7",
    ]
    assert "slowest calls:" not in words


def late_charge(tool: str = "charge") -> MemoryArchive:
    """A tool that charges when its compensator has said its last word."""
    archive = MemoryArchive()
    archive.say(call(tool=tool, occurred_at_ms=archive.now_ms))
    archive.say(timeout(1))
    archive.say(compensation(2, source="pay-1", execution_id="c"))
    archive.say(result(1, execution_id="r"))
    return archive


def test_findings_that_may_cost_money_come_first_with_their_remedy(tell: Tell) -> None:
    lines = tell(late_charge()).out.splitlines()
    assert lines[0] == "1 call of charge has an effect that may still stand"
    assert lines[1:3] == [
        "To resolve charge, start with this dry run (--ids FILE selects calls):",
        "  epochfence resolve --tool charge",
    ]
    told = " ".join(lines)
    assert "1 call of charge had a success after the OK of the compensator pay-1, although orphans=REPORT" in told
    assert "open calls of charge with orphans=COMPENSATE" in told
    page = Parsed(render_report_page(make_report(late_charge()), {}))
    assert page.text.index("1 call of charge has an effect that may still stand.") < page.text.index("Over time")
    assert any("the OK of the compensator pay-1" in text for text in page.text)


def test_a_tools_name_is_text_there_too(tell: Tell) -> None:
    said = tell(late_charge(EVIL))
    assert not {"\x1b", "\u202e"} & set(said.out)
    assert "an effect that may still stand" in " ".join(said.out.splitlines()[:3])


def test_a_range_of_it(tell: Tell) -> None:
    said = tell(incident(), "--since", "1970-01-01T00:16:40.090Z", "--until", "1970-01-01T00:16:40.150Z")
    assert said.code == 0
    assert "m.*: 3 decisions from 1970-01-01 00:16:40.100 UTC to" in said.out
    assert "(asked for: 1970-01-01 00:16:40.090 UTC to 1970-01-01 00:16:40.150 UTC)" in " ".join(said.out.split())
    assert "timeline 7" not in said.out


def test_nothing_in_the_range_is_said(tell: Tell) -> None:
    said = tell(asked_about(), "--since", "1970-01-01T00:33:20Z")
    assert (said.code, said.out) == (
        0,
        "m.*: Nothing was decided in this range (asked for: 1970-01-01 00:33:20.000 UTC to the end).\n",
    )


def test_foreign_text_is_printable_and_no_line_is_wider_than_100(tell: Tell) -> None:
    said = tell(incident(EVIL_ID, EVIL), "--calls")
    assert said.code == 0
    assert not {"\x1b", "\u202e"} & set(said.out)
    commands = [line for line in said.out.splitlines() if line.startswith("  epochfence")]
    assert [line for line in said.out.splitlines() if cell_len(line) > 100 and line not in commands] == []


@pytest.mark.parametrize("call_id", ["7", "a b", "it's", EVIL_ID, "-x", "$HOME\t\\"])
def test_the_command_for_a_timeline_can_be_copied(tell: Tell, call_id: str) -> None:
    said = tell(incident(call_id), "--calls")
    command = said.out.partition("timelines of the calls named here:\n")[2].splitlines()[0]
    printed = subprocess.run(
        ["bash", "-c", command.replace("epochfence audit timeline", r"printf '%s\0'", 1)],
        capture_output=True,
        check=True,
    )
    assert printed.stdout.rstrip(b"\0").decode().removeprefix("--\0") == call_id
    assert call_id.startswith("-") == ("timeline -- " in command)


def test_a_plain_word_is_not_quoted_for_a_shell() -> None:
    assert shell_quote("call-7") == "call-7"
    assert shlex.split(shell_quote("it's")) == ["it's"]


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (("--json", "--html", "x.html"), "choose one"),
        (("--timelines", "x"), "--timelines needs --html"),
        (("--partition", "4"), "there is no partition 4"),
        (("--since", "today"), "is not a valid time"),
        (("--since", "10m", "--until", "2h"), "range is empty"),
        (("--since", "1797552870"), "--since: '1797552870' is in seconds"),
    ],
)
def test_wrong_use(tell: Tell, options: tuple[str, ...], words: str) -> None:
    said = tell(incident(), *options)
    assert (said.code, said.out) == (2, "")
    assert words in said.err


def test_json_is_the_report(tell: Tell) -> None:
    archive = incident()
    said = tell(archive, "--json")
    told, made = json.loads(said.out), make_report(archive).to_json()
    assert told["range"].pop("as_of_ms") > 1_700_000_000_000  # now: the range is open
    del made["range"]["as_of_ms"]
    for one in (*told["unsettled"], *told["escalated"], *made["unsettled"], *made["escalated"]):
        del one["for_ms"]
    assert told == made


# ---- the page ---------------------------------------------------------------------------------------------------


def test_a_page_with_a_timeline_for_each_call_that_it_names(tell: Tell, tmp_path: Path) -> None:
    file = tmp_path / "incident.html"
    said = tell(incident(), "--html", str(file))
    assert (said.code, said.out) == (0, "")
    assert said.err == f"epochfence: wrote {file}, and the timelines of 3 calls\n"
    parsed = Parsed(file.read_text("utf-8"))
    links = {address["href"] for address in parsed.of("a")}
    assert {unquote(link or "") for link in links} == {
        f"incident-timelines/{to_timeline_file_name(one)}" for one in ("7", "e", "d")
    }
    for link in links:
        timeline = Parsed((tmp_path / unquote(link or "")).read_text("utf-8"))
        assert any(text.startswith("Call ") for text in timeline.text)
    assert "seat" not in "".join(parsed.text)


def test_pages_to_share_have_no_arguments_and_no_answers(tell: Tell, tmp_path: Path) -> None:
    for options, has_bodies in (((), True), (("--no-bodies",), False)):
        assert tell(incident(), "--html", str(tmp_path / "r.html"), *options).code == 0
        assert any("seat" in page.read_text("utf-8") for page in tmp_path.rglob("*.html")) == has_bodies


def test_timelines_elsewhere_are_linked_by_a_relative_way(tell: Tell, tmp_path: Path) -> None:
    file = tmp_path / "a" / "incident.html"
    file.parent.mkdir()
    assert tell(incident(), "--html", str(file), "--timelines", str(tmp_path / "b #1")).code == 0
    (link, *_) = [address["href"] for address in Parsed(file.read_text("utf-8")).of("a")]
    assert link is not None
    assert link.startswith("../b%20%231/call-")
    assert (file.parent / unquote(link)).is_file()


def test_of_a_call_that_was_opened_before_the_range_its_beginning_is_shown(tell: Tell, tmp_path: Path) -> None:
    file = tmp_path / "r.html"
    assert (
        tell(
            incident(),
            "--since",
            "1970-01-01T00:16:40.070Z",
            "--until",
            "1970-01-01T00:16:40.090Z",
            "--html",
            str(file),
        ).code
        == 0
    )
    (link,) = {address["href"] for address in Parsed(file.read_text("utf-8")).of("a")}
    timeline = Parsed((tmp_path / unquote(link or "")).read_text("utf-8"))
    assert [d["id"] for d in timeline.of("details")] == ["seq-1", "seq-2", "seq-3", "seq-4"]


def test_a_file_that_cannot_be_written_is_wrong_use(tell: Tell, tmp_path: Path) -> None:
    said = tell(incident(), "--html", str(tmp_path))
    assert said.code == 2
    assert said.err.startswith("epochfence: cannot write ")


def test_the_page_says_the_numbers(tmp_path: Path) -> None:
    text = render_report_page(make_report(incident()), {})
    parsed = Parsed(text)
    tiles = re.findall(r"<li(?: class=\"alarm\")?><b>(\d+)</b>([^<]+)</li>", text)
    assert tiles == [
        ("1", "unsettled calls"),
        ("1", "escalated calls"),
        ("1", "double compensations"),
        ("1", "orphaned effects"),
        ("1", "late results, all rejected"),
        ("1", "ghost writes of a planner without epochs"),
    ]
    assert text.count('class="alarm"') == 4
    assert "How late: p50 40 ms, p99 40 ms, at most 40 ms." in text
    bars = [tag for tag in parsed.of("rect") if tag.get("class", "") == "part-0"]
    assert bars
    charts = [svg for svg in parsed.of("svg") if svg.get("role") == "img"]
    assert [chart["aria-label"] for chart in charts] == [
        "Calls by outcome",
        "Without the done calls",
        "Decisions by verdict",
        "Rejections by reason",
    ]


def test_the_bars_are_as_high_as_what_they_count() -> None:
    report = make_report(acted_out(2))
    text = render_report_page(report, {})
    chart = text.split('aria-label="Decisions by verdict"')[1].split("</svg>")[0]
    groups = chart.split("<g>")[1:]
    full = max(counts.total() for _, counts in report.over_time)
    filled = [counts.total() for _, counts in report.over_time if counts.total()]
    assert len(groups) == len(filled)
    for group, count in zip(groups, filled, strict=True):
        height = sum(map(float, re.findall(r'height="([\d.]+)"', group)))
        assert height == pytest.approx(100 * count / full, abs=0.5)
        assert sum(int(n) for n in re.findall(r" (\d+)(?=,|<)", group.split("<title>")[1].split(": ", 1)[1])) == count


def test_a_page_of_nothing() -> None:
    parsed = Parsed(render_report_page(make_report(MemoryArchive()), {}))
    assert "Nothing was decided in this range." in parsed.text
    assert parsed.text.count("None.") == 7


def test_of_many_calls_the_page_has_the_first_and_says_so(tmp_path: Path) -> None:
    archive = MemoryArchive()
    for number in range(MAX_CALLS_PER_LIST + 2):
        archive.say(result(1, call_id=f"u{number}"))  # an effect of a call that nobody knows
    count = write_pages(archive, make_report(archive), tmp_path / "r.html")
    assert count == MAX_CALLS_PER_LIST
    assert "2 more are in --json." in (tmp_path / "r.html").read_text("utf-8")


def test_a_page_needs_no_network_and_no_foreign_text_is_markup(tmp_path: Path) -> None:
    archive = incident(EVIL_ID, EVIL)
    write_pages(archive, make_report(archive), tmp_path / "r.html")
    text = (tmp_path / "r.html").read_text("utf-8")
    parsed = Parsed(text)
    assert len(parsed.of("script")) == 1
    assert not [a for _, a in parsed.tags if {"src", "onclick", "style"} & a.keys()]
    assert all(re.fullmatch(r"r-timelines/call-[A-Za-z0-9_-]+\.html", a["href"] or "") for a in parsed.of("a"))
    assert not set("\x1b\u202e") & set(text)
    assert set(re.findall(r"https?://[^\"]+", text)) == {"http://www.w3.org/2000/svg"}
    policy = parsed.of("meta")[1]["content"]
    assert policy is not None
    assert policy.startswith("default-src 'none'; style-src 'sha256-")


_LOOKS = """() => {
  const root = document.documentElement;
  dispatchEvent(new Event('beforeprint'));
  return {
    title: document.title, wide: root.scrollWidth - root.clientWidth,
    charts: [...document.querySelectorAll('svg.chart')].map(s => s.getBoundingClientRect().height > 50),
    alarm: getComputedStyle(document.querySelector('.alarm b')).color,
    open: [...document.querySelectorAll('details')].every(d => d.open),
  };
}"""


@pytest.mark.parametrize("width", [1280, 500])
def test_in_a_real_browser_it_fits_and_nothing_foreign_runs(tmp_path: Path, width: int) -> None:
    text = render_report_page(make_report(incident(EVIL_ID, EVIL)), {EVIL_ID: "x.html"})
    with tab(width) as shown:
        show(shown, tmp_path, without_policy(text))
        assert shown.evaluate(_LOOKS) == {
            "title": "Incident report m.",
            "wide": 0,
            "charts": [True] * 4,
            "alarm": "rgb(193, 18, 31)",
            "open": True,
        }
        assert not runs_a_foreign_script(shown, tmp_path, text)


def test_the_report_of_a_file_names_it_and_no_broker(tmp_path):
    @fenced(undo=None, key="seat")
    def book(seat: int) -> int:
        return seat

    with Fence.start([book], connection=f"file:{tmp_path}/shop.epochfence", tenant=None):
        book(1)
    archive = FileSource(tmp_path / "shop.epochfence")
    assert write_pages(archive, make_report(archive), tmp_path / "report.html") == 1
    assert "Incident report of shop.epochfence<" in (tmp_path / "report.html").read_text()
    assert [page for page in tmp_path.rglob("*.html") if "broker" in page.read_text()] == []
