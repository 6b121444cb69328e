"""The console after an outage: groups with their commands, a line for each call in pages, and the charts."""

import html
import random
import re
import shlex
from collections import Counter
from urllib.parse import parse_qsl, urlsplit

import pytest

from epochfence.audit.console import recent_calls
from epochfence.audit.console.charts import build_time_charts
from epochfence.audit.console.dashboard import LogFollower
from epochfence.audit.console.filters import PageFilter
from epochfence.audit.console.pages import PageRenderer
from epochfence.audit.console.paging import select_page
from epochfence.audit.console.queries import list_conversation, search
from epochfence.audit.console.recent_calls import RecentCalls
from epochfence.audit.escalated_calls import EscalatedCalls
from epochfence.audit.outcome_counts import OutcomeFilter
from epochfence.audit.search import find_calls
from epochfence.audit.summaries import read_summaries
from epochfence.audit.time_ranges import TimeRange
from epochfence.protocol.vocabulary import Outcome
from epochfence.stories import State
from epochfence.stories.causes import cause_key, has_cause
from epochfence.system.clock import wall_clock_ms
from epochfence.wire import event_ids
from epochfence.wire.call_names import derive_call_uuid
from epochfence.wire.codec import OutputDecoder
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.memory_archive import DECISIONS, NAMES, MemoryArchive
from tests.support.processes.pages import Parsed
from tests.support.waiting import until

MINUTE_MS, HOUR_MS, DAY_MS = 60_000, 3_600_000, 86_400_000
OUTAGE = {
    "down": ("shop/charge", 60, "error: RuntimeError", "503 for order {number}"),
    "names": ("shop/ship", 12, "error: KeyError", "no customer {name}"),
    "closed": ("shop/charge", 5, "error: RuntimeError", "account {number} is closed"),
    "shipped": ("shop/charge", 3, "refused", "order {number} has shipped"),
    "mail": ("-it's mail", 2, "no undo", ""),
}
"""The start of the call_ids -> the tool, the number of calls, and the remark of their undo."""


def open_call(archive, call_id, tool="shop/charge", max_epochs=2):
    """Returns the fields by which an answer names the call."""
    incarnation = len(archive.topics[NAMES[0]])
    labels = {"conversation": "outage"}
    archive.say(call(call_id=call_id, tool=tool, occurred_at_ms=archive.now_ms, max_epochs=max_epochs, labels=labels))
    return {"call_id": call_id, "incarnation": incarnation}


def fail_undo(archive, names, why, detail):
    archive.say(compensation(2, Outcome.FAILED, event_id=event_ids.build_event_id(why, "0" * 32, detail), **names))


@pytest.fixture(scope="module")
def archive():
    archive = MemoryArchive()
    archive.now_ms = wall_clock_ms() - 5 * HOUR_MS
    for kind, (tool, calls, why, detail) in OUTAGE.items():
        for number in range(calls):
            names = open_call(archive, f"{kind}-{number}", tool)
            archive.say(timeout(1, call_id=names["call_id"]))
            fail_undo(archive, names, why, detail.format(number=number, name="z" * (number + 1)))
        archive.now_ms += HOUR_MS // 2
    for number in range(3):
        archive.say(
            result(1, Outcome.FAILURE, payload=b"no stock for %d" % number, **open_call(archive, f"no-{number}"))
        )
    return archive


@pytest.fixture(scope="module")
def live(archive):
    with LogFollower(lambda: archive, DAY_MS) as follower:
        follower.start_counting()
        until(lambda: follower.index, "the counts")
        yield follower


@pytest.fixture
def pages(live):
    return PageRenderer(live, "--log file:shop.epochfence")


def render_counted(pages, **query):
    until(lambda: "still counting" not in pages.render_dashboard(query), "the counts")
    return pages.render_dashboard(query)


def rows_of(page, table):
    """The HTML of each row in the body of the table with this class."""
    return re.search(rf'class="[^"]*{table}".*?<tbody>(.*?)</tbody>', page, re.DOTALL)[1].split("</tr>")[:-1]


def text_of(page):
    return " ".join(html.unescape(re.sub("<[^>]*>", " ", page)).split())


def query_of(link):
    return dict(parse_qsl(urlsplit(html.unescape(link)).query))


def listed_ids(render, query):
    """The calls on a page and on all pages to which `next` leads."""
    page = render(query)
    call_ids = [query_of(Parsed(row).of("a")[0]["href"])["id"] for row in rows_of(page, "lines")]
    assert len(call_ids) <= 50
    following = re.search(r'<a href="([^"]*)">next</a>', page)
    return call_ids + (listed_ids(render, query_of(following[1])) if following else [])


def ids_of(*kinds):
    return [f"{kind}-{number}" for kind in kinds for number in range(OUTAGE[kind][1])]


def test_each_cause_is_one_group_with_its_count_and_oldest_age(pages):
    rows = [
        re.split(" Began | Their undo | Do later ", text_of(row))[0]
        for row in rows_of(pages.render_dashboard({}), "causes")
    ]
    assert rows == [
        "60 shop/charge 5 h e.g. the undo fails: RuntimeError: 503 for order 0",
        "12 shop/ship 4 h e.g. the undo fails: KeyError: no customer z (one of 12 wordings)",
        "5 shop/charge 4 h e.g. the undo fails: RuntimeError: account 0 is closed",
        "3 shop/charge 3 h e.g. the undo was refused: order 0 has shipped",
        "2 -it's mail 3 h e.g. timed out; the tool has no undo",
    ]


def test_the_command_and_the_link_of_a_group_select_its_calls_alone(pages, live):
    for kind, row in zip(OUTAGE, rows_of(pages.render_dashboard({}), "causes"), strict=True):
        command = text_of(re.search("<code.*</code>", row)[0])
        *start, option, key, log_option, log = shlex.split(command)
        tool = OUTAGE[kind][0]
        assert start in (["epochfence", "resolve", "--tool", tool], ["epochfence", "resolve", f"--tool={tool}"])
        assert (option, log_option, log) == ("--cause", "--log", "file:shop.epochfence")
        selected = [story.call_id for story in live.work.escalated if story.tool == tool and has_cause(story, key)]
        assert selected == ids_of(kind)
        query = query_of(Parsed(row).of("a")[0]["href"])
        assert listed_ids(pages.render_escalated, query) == ids_of(kind)
        assert command in text_of(pages.render_escalated(query))


def test_the_pages_of_each_list_have_every_call_once(pages, archive):
    escalated = ids_of(*OUTAGE)
    assert listed_ids(pages.render_escalated, {}) == escalated
    assert listed_ids(pages.render_search, {"outcome": "needs-a-person"}) == escalated[::-1]
    in_conversation = listed_ids(lambda query: pages.render_conversation(lambda: archive, query), {"id": "outage"})
    assert in_conversation == [*escalated, "no-0", "no-1", "no-2"]


def test_a_filter_that_hides_the_exact_match_does_not_list_a_longer_word_instead(pages):
    query = {"text": "ship", "tool": "shop/charge"}
    page = pages.render_search(query)
    assert "shipped-0" not in page
    assert "3 more with the text inside a longer word" in page
    assert "shipped-0" in pages.render_search(query | {"anywhere": "on"})
    assert "Left out: 3 calls with the text inside a longer word" in render_counted(pages, **query)


def test_each_page_says_if_its_calls_have_the_text_only_inside_a_longer_word(pages):
    for render in pages.render_search, pages.render_escalated, lambda query: render_counted(pages, **query):
        assert "has the text as a whole word" in render({"text": "shipp"})
        for query in {"text": "shipped"}, {"text": "shipp", "anywhere": "on"}, {"text": "nowhere"}, {}:
            assert "whole word" not in render(query)


def test_until_the_log_is_read_a_search_says_so_and_reloads_itself(archive):
    with LogFollower(lambda: archive, DAY_MS) as follower:
        page = PageRenderer(follower, "").render_search({"text": "4711"})
    assert "still reading the log" in page
    assert 'http-equiv="refresh"' in page
    assert "epochfence audit find 4711" in page


def test_a_line_has_the_uuid_that_finds_its_call(pages):
    uuid = derive_call_uuid("down-0@0")
    assert uuid in rows_of(pages.render_dashboard({}), "lines")[0]
    assert "down-0" in pages.render_search({"text": uuid.upper()})


def test_a_link_still_works_after_its_calls_are_resolved(pages):
    assert "51 to 82 of 82" in pages.render_escalated({"page": "9"})
    assert "None matches this filter" in pages.render_escalated(
        {"tool": "shop/charge", "cause": "no-undo", "page": "2"}
    )


def test_other_problems_that_differ_by_an_id_are_one_row(pages):
    (row,) = rows_of(render_counted(pages), "groups")
    assert text_of(row).startswith("3 failed shop/charge no stock for # Began")
    assert "3 calls: 3 failed" in pages.render_search(query_of(Parsed(row).of("a")[0]["href"]))


def test_a_rolled_back_call_moves_to_the_group_of_its_newest_error():
    archive = MemoryArchive()
    archive.say(result(1, **open_call(archive, "7")))
    undo = open_call(archive, "undo/7")
    archive.say(timeout(1, call_id="undo/7"))
    waiting = EscalatedCalls(archive)
    for error in ("ConnectError", "HTTPError"):
        fail_undo(archive, undo, f"error: {error}", "")
        waiting.refresh()
        assert [cause_key(story) for story in waiting.summaries] == [f"undo-failed-{error}"]


def test_the_second_chart_shows_a_short_outage_in_a_busy_day_over_the_same_range():
    buckets = {at_ms: Counter({State.DONE: 10_000}) for at_ms in range(0, DAY_MS, MINUTE_MS)}
    for minute in range(12):
        buckets[6 * HOUR_MS + minute * MINUTE_MS][State.NEEDS_A_PERSON] = 3
    day, outage = build_time_charts(buckets, {}, MINUTE_MS, 0, DAY_MS - 1)
    assert [tick.text for tick in day.ticks] == ["06:00", "12:00", "18:00"]
    assert outage.ticks == day.ticks
    assert [bar.tooltip for bar in outage.chart.bars] == ["1970-01-01 06:00:00.000 UTC: needs a person 36"]
    (start,) = (tick for tick in outage.ticks if tick.text == "06:00")
    assert start.percent == pytest.approx(100 * float(outage.chart.bars[0].boxes[0].x) / outage.chart.width, abs=1)


def test_the_chart_goes_on_until_now_although_no_call_has_come_since():
    (drawn,) = build_time_charts({0: Counter({State.DONE: 1})}, {}, 1_000, 0, HOUR_MS)
    assert drawn.chart.axis_labels_ms == [0, HOUR_MS]


@pytest.mark.parametrize("text", ["", "outage"])
def test_a_search_by_cause_finds_each_group_behind_newer_calls(archive, live, text):
    groups = live.work.groups
    results = [find_calls(archive, text, OutcomeFilter(group.tool, cause=group.key), limit=2) for group in groups]
    assert [(found.total, len(found.summaries)) for found in results] == [(60, 2), (12, 2), (5, 2), (3, 2), (2, 2)]


def test_a_resolved_call_does_not_shift_the_next_page():
    keys = [f"{number:03}" for number in range(120)]
    query = query_of(select_page("waiting", {}, keys).links["next"])
    left = keys[50:]  # the first page is resolved, with the call that the link names
    assert left[select_page("waiting", query, left).rows] == keys[50:100]
    previous = query_of(select_page("waiting", query, keys).links["previous"])
    assert keys[select_page("waiting", previous, keys).rows] == keys[:50]


@pytest.mark.parametrize(
    ("ago_ms", "heading"), [(0, 'class="being-undone">No call needs a person yet'), (HOUR_MS, "1 call is overdue")]
)
def test_the_heading_is_not_green_while_an_undo_is_owed(ago_ms, heading):
    archive = MemoryArchive()
    archive.now_ms = wall_clock_ms() - ago_ms
    archive.say(call(occurred_at_ms=archive.now_ms, timeout_ms=10 * MINUTE_MS), timeout(1))
    with LogFollower(lambda: archive, DAY_MS) as follower:
        page = PageRenderer(follower, "").render_dashboard({"tool": "another"})
    assert heading in page
    assert '<h1 class="done"' not in page


def test_each_page_of_an_overdue_call_says_what_to_do():
    archive = MemoryArchive()
    archive.now_ms = wall_clock_ms() - HOUR_MS
    opening = call(occurred_at_ms=archive.now_ms, timeout_ms=10 * MINUTE_MS)
    archive.say(opening, timeout(1))
    with LogFollower(lambda: archive, DAY_MS) as follower:
        pages = PageRenderer(follower, "")
        listing, own = pages.render_overdue({}), pages.render_call(lambda: archive, {"id": opening.call_id})
        assert all("Start the agent that has" in page for page in (listing, own, pages.render_dashboard({})))
        follower.start_counting()
        until(lambda: follower.index, "the index")
        assert '<a href="overdue">1 overdue call' in pages.render_search({"text": "Overdue"})
        assert "counts the whole log" in pages.render_dashboard({"tool": "another"})


def test_a_search_says_that_it_left_older_calls_out_and_finds_them_on_request(archive, monkeypatch):
    monkeypatch.setattr("epochfence.audit.console.pages._MAX_INDEX_WAIT_S", 60)
    with LogFollower(lambda: archive, HOUR_MS) as follower:
        follower.start_counting()
        find = PageRenderer(follower, "").render_search
        recent = find({"tool": "charge"})
        assert "68 calls: 68 need a person" in recent  # they are old, but open
        whole = re.search('<a href="([^"]*)">Search the whole log', recent)[1]
        assert "71 calls:" in find(query_of(whole))
        assert "no-2" in find({"text": "stock for 2"})  # no recent call has it
        assert "no-0" in find({"text": derive_call_uuid("no-0@82")[:8]})


def list_steps(archive, call_id):
    with LogFollower(lambda: archive, DAY_MS) as follower:
        page = PageRenderer(follower, "").render_call(lambda: archive, {"id": call_id})
    steps = re.findall("<li class.*?</li>", page, re.DOTALL)
    return [re.sub(r"\d\d:\d\d:\d\d\.\d{3}", "TIME", text_of(step)).replace(" ,", ",") for step in steps]


def test_a_timeline_is_in_plain_words_with_its_errors_and_its_attempts_folded():
    archive = MemoryArchive()
    names = open_call(archive, "7", max_epochs=4)
    archive.say(timeout(1, call_id="7"))
    archive.say(result(1, **names))
    for epoch in range(2, 5):
        event_id = event_ids.build_event_id("error: BankError", f"{epoch:032}", f"503 at try {epoch}")
        archive.say(compensation(epoch, Outcome.FAILED, event_id=event_id, **names))
    assert list_steps(archive, "7") == [
        "TIME The call began",
        "TIME It timed out",
        "TIME The tool succeeded, after the call was given up",
        "TIME The undo failed, 3 times until TIME BankError: 503 at try 4",
        "TIME Escalated: it needs a person",
    ]


def test_the_timeline_of_a_rolled_back_call_has_its_undo():
    archive = MemoryArchive()
    archive.say(result(1, **open_call(archive, "7")))
    undo = open_call(archive, "undo/7")
    archive.say(timeout(1, call_id="undo/7"))
    archive.say(compensation(2, Outcome.OK, **undo))
    steps = ("The call began", "The tool succeeded", "Its undo was requested", "The undo succeeded")
    assert list_steps(archive, "7") == [f"TIME {step}" for step in steps]


@pytest.mark.parametrize("seed", range(6))
def test_the_index_agrees_with_the_audit_wherever_it_starts(seed, monkeypatch):
    """Calls, undo calls and late results at random. The index joins late, in small batches."""
    monkeypatch.setattr(recent_calls, "_BATCH_SIZE", 7)
    chance, archive, opened, succeeded = random.Random(seed), MemoryArchive(), {}, set()

    def add_events(count):
        for _ in range(count):
            call_id = str(chance.randrange(25))
            call_id = f"undo/{call_id}" if call_id in succeeded and chance.random() < 0.6 else call_id
            if call_id not in opened:
                opened[call_id] = open_call(archive, call_id, max_epochs=3)
                continue
            names, epoch = opened[call_id], chance.randrange(2, 4)
            undone, failed = (compensation(epoch, outcome, **names) for outcome in (Outcome.OK, Outcome.FAILED))
            answers = [] if call_id.startswith("undo/") else [result(1, **names)]
            archive.say(chance.choice([*answers, timeout(1, call_id=call_id), undone, failed, failed]))
            if OutputDecoder(archive.lookup).decode_decision(archive.topics[DECISIONS][-1].value).payload:
                succeeded.add(call_id)

    add_events(seed * 20)
    index = RecentCalls(archive, archive.now_ms + 1)
    within = TimeRange(archive.now_ms + 1)
    for _ in range(4):
        add_events(50)
        index.refresh(lambda decision: None, lambda: False)
        indexed = index.read_summaries(search(index, PageFilter(since_ms=0)).keys)
        as_json = {summary.call_id: summary.to_json(bodies=True) for summary in indexed}
        assert len(as_json) == len(indexed)
        audited = {one.call_id: one.to_json(bodies=True) for one in read_summaries(archive, as_json)}
        assert as_json == {call_id: audited[call_id] for call_id in as_json}
        assert {one.call_id for one in find_calls(archive, within=within, limit=99).summaries} <= as_json.keys()
    index.evict(archive.now_ms + 1)
    left = index.read_summaries(search(index, PageFilter(since_ms=0)).keys)
    assert left == [summary for summary in indexed if summary.state.is_open]


def test_a_keyed_call_is_in_each_conversation_that_has_requested_it():
    archive = MemoryArchive()
    for name in ("first", "second"):
        archive.say(call(occurred_at_ms=archive.now_ms, labels={"conversation": name}))
    index = RecentCalls(archive, 0)
    index.refresh(lambda decision: None, lambda: False)
    assert [len(list_conversation(index, name)) for name in ("first", "second", "third")] == [1, 1, 0]
