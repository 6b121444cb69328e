"""Every count, list, link and command of a page selects the same calls, also when they are older than the window."""

import html
import json
import random
import re
import subprocess
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import pytest

from epochfence.audit.console import dashboard
from epochfence.audit.console.dashboard import LogFollower
from epochfence.audit.console.pages import PageRenderer
from epochfence.cli.resolve import read_ids
from epochfence.protocol.vocabulary import Outcome
from epochfence.stories.causes import has_cause
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.event_ids import build_event_id
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.memory_archive import NAMES, MemoryArchive
from tests.support.waiting import until

MINUTE_MS, HOUR_MS = 60_000, 3_600_000
TOOLS, TENANTS = ("shop/charge", "charge", "shop/ship"), ("acme", "cedar & co")
ERRORS = ("refund refused", "bank is down")


@dataclass
class Shop:
    """A log, and what its author knows about each call."""

    archive: MemoryArchive = field(default_factory=MemoryArchive)
    calls: dict = field(default_factory=dict)

    def add(self, call_id, tool, tenant, undos=None, error=ERRORS[0]):
        """Without `undos` the call succeeds. Otherwise it times out, and its undos have these outcomes."""
        archive = self.archive
        names = {"call_id": call_id, "incarnation": len(archive.topics[NAMES[0]])}
        times = {"began": [], "undo-failed": [], "undo-succeeded": [], "escalated": []}

        def say(event, *happenings):
            archive.now_ms += MINUTE_MS
            for happening in happenings:
                times[happening].append(archive.now_ms + archive.step_ms)
            archive.say(event)

        arguments = json.dumps({"@tenant": tenant}).encode()
        say(call(call_id=call_id, tool=tool, arguments=arguments, occurred_at_ms=archive.now_ms, max_epochs=3), "began")
        times["ended"] = []
        say(result(1, **names) if undos is None else timeout(1, call_id=call_id), "ended")
        outcome = "done" if undos is None else "being-undone"
        for epoch, undo in enumerate(undos or (), 2):
            if undo is Outcome.OK:
                outcome = "undone"
                say(compensation(epoch, undo, **names), "undo-succeeded")
            else:
                outcome = "needs-a-person" if epoch == 3 else outcome
                event = compensation(
                    epoch, undo, event_id=build_event_id("error: Down", f"{epoch:032}", error), **names
                )
                say(event, "undo-failed", *(["escalated"] if epoch == 3 else []))
        text = error if times["undo-failed"] else ""
        self.calls[call_id] = {"tool": tool, "tenant": tenant, "outcome": outcome, "text": text, "times": times}

    def select(self, query, window_start_ms):
        since, until_ = int(query.get("since", 0)), int(query.get("until", 2**62))

        def matches(one):
            every_ms = [at_ms for times in one["times"].values() for at_ms in times]
            is_open = one["outcome"] in ("being-undone", "needs-a-person")
            return (
                all(query.get(name, one[name]) == one[name] for name in ("tool", "tenant", "outcome"))
                and query.get("text", "") in one["text"]
                and ("since" in query or is_open or max(every_ms) >= window_start_ms)
                and min(every_ms) < until_
                and any(
                    since <= at_ms < until_ for at_ms in one["times"].get(query.get("at"), [max(since, min(every_ms))])
                )
                and max(every_ms) >= since
            )

        return {call_id for call_id, one in self.calls.items() if matches(one)}


class Site:
    def __init__(self, follower):
        self.follower, pages = follower, PageRenderer(follower, "")
        self._routes = {
            "./": pages.render_dashboard,
            "find": pages.render_search,
            "waiting": pages.render_escalated,
            "overdue": pages.render_overdue,
        }

    def get(self, path, query):
        pages = []

        def is_ready():
            pages.append(self._routes[path](query))
            return not re.search("still (counting|reading)", pages[-1])

        until(is_ready, "the index")
        return pages[-1]

    def follow(self, link):
        parts = urlsplit(html.unescape(link))
        return self.get(parts.path, dict(parse_qsl(parts.query)))


def list_calls(page):
    return {dict(parse_qsl(html.unescape(query)))["id"] for query in re.findall(r'href="call\?([^"]*)"', page)}


def find_link(page, text):
    return re.search(f'<a href="([^"]*)">{text}', page)[1]


def get_section(page, name):
    return re.search(f'<section id="{name}".*?</section>', page, re.DOTALL)[0]


def run_dry(command, escalated):
    """The calls that the command's options select, as a shell reads them."""
    script = 'epochfence() { shift; printf "%s\\0" "$@"; }; ' + command
    words = subprocess.check_output(["sh", "-c", script], text=True).replace("--tenant=", "--tenant\0").split("\0")[:-1]
    options = dict(zip(words[::2], words[1::2], strict=True))
    calls = [one for one in escalated if one.tool == options["--tool"] and has_cause(one, options["--cause"])]
    call_ids = {one.call_id for one in calls if options.get("--tenant", one.tenant) == one.tenant}
    if "--ids" in options:
        call_ids &= set(read_ids(Path(options["--ids"])))
        Path(options["--ids"]).unlink()
    return call_ids


@pytest.fixture(scope="module")
def shop():
    """40 calls in four bursts, ten hours apart. The first two are older than the console's window."""
    shop, chance = Shop(), random.Random(1)
    failed, ok = Outcome.FAILED, Outcome.OK
    for number in range(40):
        if number % 10 == 0:
            shop.archive.now_ms = wall_clock_ms() - (40 - number) * HOUR_MS
        undos = chance.choice([None, [], [ok], [failed, ok], *[[failed, failed]] * 4])
        tool = chance.choice([*TOOLS, TOOLS[0], TOOLS[0]])
        call_id = chance.choice(["{}", "it's {}", ' "{}" $HOME']).format(number)
        shop.add(call_id, tool, chance.choice(TENANTS), undos, chance.choice(ERRORS))
    return shop


@pytest.fixture(scope="module")
def site(shop):
    with LogFollower(lambda: shop.archive, 24 * HOUR_MS) as follower:
        follower.start_counting()
        until(lambda: follower.index, "the index")
        yield Site(follower)


def choose_filter(chance, shop):
    times_ms = [at_ms for one in shop.calls.values() for times in one["times"].values() for at_ms in times]
    since_ms, until_ms = sorted(chance.sample(sorted(set(times_ms)), 2))
    choices = {
        "tool": (0.3, TOOLS),
        "tenant": (0.3, TENANTS),
        "text": (0.3, ("refund", "bank")),
        "outcome": (0.2, ("needs-a-person", "undone")),
        "at": (0.5, ("began", "undo-failed", "undo-failed", "undo-succeeded", "escalated")),
        "since": (0.7, (str(since_ms), str(since_ms), "0")),
    }
    query = {name: chance.choice(values) for name, (share, values) in choices.items() if chance.random() < share}
    return query | ({"until": str(until_ms)} if "since" in query and chance.random() < 0.6 else {})


@pytest.mark.parametrize("seed", range(30))
def test_all_parts_of_a_page_select_the_same_calls(shop, site, seed):
    query = choose_filter(random.Random(seed), shop)
    expected = shop.select(query, site.follower.index.since_ms)
    escalated = {call_id for call_id in expected if shop.calls[call_id]["outcome"] == "needs-a-person"}
    assert list_calls(site.get("waiting", query)) == escalated
    home = site.get("./", query)
    if expected:
        found = site.get("find", query)
        assert list_calls(found) == expected
        assert get_section(site.follow(find_link(found, "Show these calls")), "counts") == get_section(home, "counts")

    def follow_counts(*sections):
        behind = []
        for link, count in re.findall(r'<a href="([^"]*)">(\d+)</a>', "".join(get_section(home, s) for s in sections)):
            calls = list_calls(site.follow(link))
            assert len(calls) == int(count), link
            behind += calls
        return sorted(behind)

    assert follow_counts("counts") == follow_counts("tenants") == sorted(expected)
    assert follow_counts("waiting") == sorted(escalated)
    assert set(follow_counts("problems", "overdue")) == {
        call_id for call_id in expected - escalated if shop.calls[call_id]["outcome"] != "done"
    }
    for row in get_section(home, "waiting").split("<tr data-key")[1:]:
        listing = site.follow(find_link(row, r"\d+<"))
        for page in (row, listing):
            command = html.unescape(re.search('<code class="command">(.*?)</code>', page)[1])
            assert run_dry(command, site.follower.work.escalated) == list_calls(listing)
        for link, count in re.findall(r'<a href="([^"]*)">[^<]*</a> \((\d+)\)', row):
            assert len(list_calls(site.follow(link)) & list_calls(listing)) == int(count)
    bars = re.findall(r'<a href="([^"]*)" data-key="\d+"><title>[^<]*UTC: ([^<]*)', get_section(home, "charts"))
    for link, tooltip in random.Random(seed).sample(bars, min(4, len(bars))):
        calls, count = list_calls(site.follow(link)), sum(map(int, re.findall(r"\d+", tooltip)))
        assert count / 2 <= len(calls) <= count if "attempts" in tooltip else len(calls) == count
        assert calls <= expected


def test_the_whole_log_has_the_failed_undos_from_before_the_window(shop, site):
    recent = site.get("find", {"at": "undo-failed"})
    whole = list_calls(site.follow(find_link(recent, "Search the whole log")))
    assert list_calls(recent) < whole == {call_id for call_id, one in shop.calls.items() if one["text"]}


def test_the_index_of_older_calls_is_dropped_when_no_page_asks_for_it(site, monkeypatch):
    site.get("find", {"since": "0"})
    first = site.follower.wait_for_index(0, 60)
    with monkeypatch.context() as patch:
        patch.setattr(dashboard, "_OLDER_INDEX_IDLE_S", 0)
        until(lambda: site.follower._older_index is None, "the index is dropped")
    assert site.follower.wait_for_index(0, 60) not in (None, first)


def test_a_mistyped_tenant_gets_a_hint_and_until_takes_now(site):
    for path in ("./", "find", "waiting"):
        assert "Did you mean acme?" in site.get(path, {"tenant": "Acne"})
    assert list_calls(site.get("find", {"until": "now"})) == list_calls(site.get("find", {}))


def render_home(shop):
    with LogFollower(lambda: shop.archive, 24 * HOUR_MS) as follower:
        follower.start_counting()
        return Site(follower).get("./", {})


def test_only_a_later_undo_of_the_same_tenant_shows_that_undos_work_again():
    shop = Shop()
    shop.archive.now_ms = wall_clock_ms() - HOUR_MS
    for tenant in ("birch", "cedar"):
        shop.add(tenant, "charge", tenant, [Outcome.FAILED] * 2)
        shop.add(f"{tenant} done", "charge", tenant)
    shop.add("acme", "charge", "acme", [Outcome.OK])
    group = get_section(render_home(shop), "waiting")
    assert "No undo has succeeded for birch, cedar since" in group
    assert "An undo has succeeded" not in group
    shop.add("later", "charge", "cedar", [Outcome.OK])
    group = get_section(render_home(shop), "waiting")
    assert "No undo has succeeded for birch since" in group
    assert "An undo has succeeded for cedar since" in group


def test_after_the_recovery_the_first_page_still_shows_the_outage():
    shop = Shop()
    shop.archive.now_ms = wall_clock_ms() - HOUR_MS
    for number in range(5):
        shop.add(str(number), "charge", "acme", [Outcome.FAILED, Outcome.OK] if number < 2 else [Outcome.OK])
    worst = get_section(render_home(shop), "worst")
    assert "2 calls of charge" in worst
    assert "the undo had failed: Down: refund refused" in worst
