"""What a person on call sees in Chromium, whatever the log is. A subclass has the fixture `site`."""

import re
import subprocess
from collections.abc import Callable
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import NamedTuple
from urllib.parse import parse_qsl, urlsplit

import httpx
import pytest

from tests.support.logs.outage_log import ERROR, MINUTE_MS, OutageLog
from tests.support.processes.browser import tab
from tests.support.processes.verbs import command_line, environment, run_verb
from tests.support.servers.prefix_proxy import run_prefix_proxy
from tests.support.waiting import until

_OVERFLOW = """() => [document.documentElement, ...document.querySelectorAll('.wide, .told')]
  .reduce((n, e) => n + e.scrollWidth - e.clientWidth, 0)"""


class Site(NamedTuple):
    log: OutageLog
    options: list[str]
    """They select the log on the command line."""
    publish: Callable[[], None] = lambda: None
    """Brings what was added to `log` to where the console reads it."""


@contextmanager
def run_console(options):
    """Gives its address. The server is not in UTC."""
    command = command_line("console", "--listen", "127.0.0.1:0", *options)
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment() | {"TZ": "XXX-9"}) as process:
        try:
            yield process.stdout.readline().decode().strip()
        finally:
            process.terminate()
    assert process.returncode == 0


def format_utc(time_ms, pattern):
    return datetime.fromtimestamp(time_ms / 1000, UTC).strftime(pattern)


def fetch(address):
    return httpx.get(address, timeout=60, trust_env=False).text


def list_orders(page):
    links = page.locator("a[href^='call?']").evaluate_all("links => links.map(link => link.href)")
    return [int(re.search(r"chat-(\d+)", link)[1]) for link in links]


def search(page, text="", **fields):
    page.get_by_role("searchbox").fill(text)
    if fields:
        page.get_by_text("More filters").click()
    for label, value in fields.items():
        page.locator(f".narrow [name={label}]").fill(value)
    with page.expect_navigation():
        page.get_by_role("button", name="Find").click()


def follow(page, link):
    with page.expect_navigation():
        link.click()


class ConsoleScenes:
    @pytest.fixture(scope="class")
    def browser(self, site):
        with run_console(site.options) as address, tab() as page:
            page.set_default_timeout(60_000)
            page.goto(address)
            page.locator("#tenants h2").wait_for(timeout=400_000)
            yield page, address

    @pytest.fixture
    def address(self, browser):
        return browser[1]

    @pytest.fixture
    def page(self, browser):
        page, address = browser
        page.unroute("**/*")
        page.set_viewport_size({"width": 1280, "height": 800})
        page.goto(address)
        page.locator("#tenants h2").wait_for()
        return page

    def test_the_first_page_says_since_when_for_whom_and_what_to_run(self, page, site):
        group = page.locator("#waiting .causes tbody tr")
        assert f"Began {format_utc(site.log.began_ms, '%Y-%m-%d %H:%M:%S')} UTC" in group.inner_text()
        assert "2 tenants: acme (30), birch (30)" in group.inner_text()
        assert ERROR in group.inner_text()
        assert page.locator("#tenants td.tool").all_inner_texts()[2:] == ["cobalt"]
        assert "resolve --tool shop/charge --cause undo-failed-BankError" in group.locator("code").inner_text()

    def test_the_console_and_watch_name_the_same_overdue_call(self, page, site):
        assert re.fullmatch(r"1 call is overdue, for \d+ min", page.locator("#late").inner_text())
        follow(page, page.locator("#overdue .number a"))
        assert list_orders(page) == [2_000_000]
        alerts = run_verb("watch", "--once", *site.options).stdout.decode()
        assert re.findall(r"Overdue\. .*? call (\S+) of tenant cobalt", alerts) == ["step/chat-2000000/1/call/0"]

    @pytest.mark.parametrize(
        ("chart", "legend", "calls"), [("Failed undos", "attempts 90", 20), ("Escalations", "escalated 30", 10)]
    )
    def test_a_bar_of_a_narrowed_chart_links_to_its_calls(self, page, site, chart, legend, calls):
        page.get_by_text("More filters").click()
        page.locator(".narrow [name=tool]").fill("charge")
        page.locator(".narrow [name=tenant]").fill("birch")
        follow(page, page.get_by_role("button", name="Narrow"))
        figure = page.locator("figure", has=page.get_by_text(chart, exact=True))
        assert figure.locator(".keys").inner_text().strip() == legend
        assert "--tenant=birch" in page.locator("#waiting code.command").inner_text()
        follow(page, figure.locator("a").first)
        since = dict(parse_qsl(urlsplit(page.url).query))["since"]
        assert since == format_utc(site.log.began_ms, "%Y-%m-%dT%H:%M:%SZ")
        orders = list_orders(page)
        assert (len(orders), {order % 2 for order in orders}) == (calls, {1})
        search(page)  # the form has the whole filter
        assert list_orders(page) == orders

    def test_a_search_keeps_the_tenant(self, page):
        page.get_by_label("Tenant").fill("birch")
        follow(page, page.get_by_role("button", name="Narrow"))
        search(page, "gateway")
        assert "60 calls: 30 undone, 30 need a person" in page.locator("main").inner_text()

    def test_no_link_has_the_password_of_the_printed_link(self, page, address):
        links = page.locator("a[href]").evaluate_all("links => links.map(link => String(link.href))")
        assert len(links) > 20
        assert not [link for link in links if urlsplit(address).password in link]

    @pytest.mark.parametrize("size", [(1280, 800), (375, 700)], ids=["desktop", "phone"])
    def test_the_first_screen_has_the_log_the_counts_and_the_worst_group(self, page, site, size):
        page.set_viewport_size({"width": size[0], "height": size[1]})
        assert site.options[1] in page.locator("#log").text_content()
        assert page.locator("#live").inner_text() == "live"
        assert "60 calls of shop/charge" in page.locator("#worst h2").inner_text()
        for part in ("#counts", "#worst h2"):
            box = page.locator(part).bounding_box()
            assert box["y"] + box["height"] < size[1]

    def test_a_call_has_plain_words_and_the_protocol_one_click_away(self, page):
        follow(page, page.locator("#longest a[href^='call?']").first)
        assert "Reload for news" in page.locator("header").inner_text()
        assert "The undo failed, 2 times" in page.locator(".steps").inner_text()
        follow(page, page.get_by_role("link", name="protocol's words"))
        assert "COMPENSATION FAILED" in page.locator(".lanes").text_content()

    def test_the_first_page_says_that_the_password_has_changed(self, page):
        page.route("**/*", lambda request: request.fulfill(status=401))
        page.get_by_text("The console has another password").wait_for()
        assert page.locator("#live").inner_text() == "not live"

    def test_behind_a_path_prefix_every_request_stays_below_it(self, page, address):
        console = urlsplit(address)
        with run_prefix_proxy("/ops/fence/", console.port) as (port, paths):
            page.goto(f"http://{console.username}:{console.password}@127.0.0.1:{port}/ops/fence/")
            with page.expect_response("**/ops/fence/"):
                pass  # the page asks again by itself
            follow(page, page.locator("#waiting td.number a"))
            search(page, "gateway")
            follow(page, page.locator("a[href^='call?']").first)
            follow(page, page.get_by_role("link", name="epochfence", exact=True))
            assert "60 calls need a person" in page.locator("#need").inner_text()
            assert urlsplit(page.url).port == port
        assert [path for path in paths if not path.startswith("/ops/fence/")] == []

    def test_since_and_until_are_in_the_zone_of_the_charts(self, page, site, address):
        since, until_ = (format_utc(site.log.began_ms + minutes * MINUTE_MS, "%H:%M") for minutes in (5, 15))
        page.goto(f"{address}find?tool=charge")
        search(page, since=since, until=until_)
        assert re.search(f"since .* {since}:00 UTC until .* {until_}:00 UTC", page.locator("h1").inner_text())
        assert sorted(list_orders(page)) == list(range(1_001_000, 1_001_040))

    def test_a_search_finds_what_the_page_shows(self, page):
        search(page, "#471")
        assert list_orders(page) == [471]
        search(page, re.search(r"([0-9a-f]{8})-[0-9a-f]{4}-5", page.locator("article").inner_text())[1])
        assert 471 in list_orders(page)
        search(page, "timed out")
        assert "120 calls: 60 undone, 60 need a person" in page.locator("main").inner_text()
        follow(page, page.locator("a[href^='call?']").first)
        assert "timed out" in page.locator("h1").inner_text()
        follow(page, page.locator("a[href^='conversation?']"))
        assert len(list_orders(page)) == 1

    def test_a_list_takes_the_short_name_of_a_tool(self, page, address):
        page.goto(f"{address}waiting?tool=charge&cause=undo-failed-BankError")
        assert "1 to 50 of 60" in page.locator(".pager").first.inner_text()
        assert "--tool shop/charge" in page.locator(".command").inner_text()

    def test_the_pages_of_a_search_have_each_call_once_while_the_log_grows(self, page, site, address):
        def add(orders, total):
            site.log.add_running_calls(f"shop/{tool}", orders)
            site.publish()
            until(lambda: f"{total} calls:" in fetch(link), "the console has the new calls")

        tool = type(self).__name__  # subclasses may share a log
        link = f"{address}find?tool={tool}&since=1h"
        first = 3_000_000 + site.log.added_count
        add(range(first, first + 120), 120)
        page.goto(link)
        listed = list_orders(page)
        add(range(first + 120, first + 127), 127)
        for _ in range(2):
            follow(page, page.get_by_role("link", name="next").first)
            listed += list_orders(page)
        assert sorted(listed) == list(range(first, first + 120))

    @pytest.mark.parametrize("is_secure", [True, False], ids=["loopback", "without TLS"])
    def test_a_button_copies_a_command(self, page, is_secure):
        if not is_secure:
            page.evaluate("Object.defineProperty(navigator, 'clipboard', {value: undefined})")
        part = page.locator("#waiting" if is_secure else "#overdue")
        part.get_by_role("button", name="Copy").click()
        page.get_by_role("searchbox").press("ControlOrMeta+v")
        assert page.get_by_role("searchbox").input_value() == part.locator(".command").text_content()

    def test_a_refresh_keeps_the_focus_the_selection_and_the_scroll_position(self, page, address):
        """A larger group comes in above, and a number changes beside the selection."""
        html = fetch(address)
        row = re.search(r'<tr data-key="undo-failed.*?</tr>', html, re.DOTALL)[0]
        changed = html.replace(row, row.replace("BankError", "NewError") + row.replace("answered 503", "said 50"))
        group = page.locator("#waiting tr[data-key^=undo-failed-BankError]")
        group.get_by_role("link", name="birch").focus()
        group.locator(".reason > div").first.evaluate(
            """div => { const text = [...div.childNodes].find(node => node.data?.includes('long indeed'));
            const at = text.data.indexOf('long indeed'); getSelection().setBaseAndExtent(text, at, text, at + 11); }"""
        )
        page.evaluate("scrollTo(0, 100)")
        page.route("**/*", lambda request: request.fulfill(body=changed, content_type="text/html"))
        page.get_by_text("said 50").wait_for()
        assert group.get_by_role("link", name="birch").evaluate("link => link === document.activeElement")
        assert page.evaluate("[getSelection().toString(), scrollY]") == ["long indeed", 100]
        assert "NewError" in page.locator("#waiting .causes tbody tr").first.inner_text()

    @pytest.mark.parametrize("link", ["", "waiting", "find?text=timed+out"])
    def test_on_a_phone_a_page_fits_with_its_whole_reasons(self, page, address, link):
        page.set_viewport_size({"width": 375, "height": 700})
        page.goto(address + link)
        assert ERROR in page.locator(".lines").inner_text()
        assert page.evaluate(_OVERFLOW) == 0
