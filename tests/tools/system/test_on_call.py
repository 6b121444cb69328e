"""The verbs of a person on call, as processes on a log in a file: watch, resolve, table, decisions and the console."""

import base64
import json
import re
import shlex
import shutil
import signal
import subprocess
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import urlencode

import httpx
import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from epochfence.audit.console.access import TOKEN_VARIABLE, AccessRules
from epochfence.clients import connect
from epochfence.clients.call_ids import for_step
from epochfence.errors import UsageError
from tests.support.logs import staged_incident as shop
from tests.support.logs.file_log import address, end_processors, run
from tests.support.processes.browser import show, tab, without_policy
from tests.support.processes.pages import Parsed
from tests.support.processes.verbs import ROOT, command_line, environment, run_verb, start_verb
from tests.support.waiting import until

pytestmark = pytest.mark.rotating(files="programs on a file")


def over(folder, scene, *arguments):
    async def connected():
        async with connect(address(folder)) as connection:
            await scene(connection, *arguments)

    run(connected)


@pytest.fixture(scope="module")
def staged(tmp_path_factory):
    """Only for reading."""
    folder = tmp_path_factory.mktemp("shop")
    over(folder, shop.stage)
    end_processors(folder / "agent.epochfence")
    return folder


@pytest.fixture
def folder(staged, tmp_path):
    shutil.copy(staged / "agent.epochfence", tmp_path)
    yield tmp_path
    end_processors(tmp_path / "agent.epochfence")


def verb(folder, *words, code=0):
    done = run_verb(*words, "--log", address(folder))
    assert done.returncode == code, done.stderr
    return done.stdout.decode() + ("" if "--json" in words else done.stderr.decode())


def objects(text):
    return [json.loads(line) for line in text.split("\n") if line]


@contextmanager
def running(process):
    with process:
        try:
            yield process
        finally:
            process.terminate()
    assert process.returncode == 0


# ---- finding and closing ------------------------------------------------------------------------------------------


def test_a_conversation_is_printed_in_order(staged):
    found = objects(verb(staged, "audit", "conversation", shop.CONVERSATION, "--json"))
    assert [one["call_id"] for one in found] == [shop.RESERVE, shop.INNER, shop.CHARGE, shop.KEYED, shop.MAIL]
    assert (found[2]["outcome"], found[2]["answer"]) == ("needs a person", {"charge": "ch_1"})


def test_the_table_has_the_same_words(staged):
    lines = verb(staged, "table").splitlines()
    assert [line.split()[-2] for line in lines if " delivered " in line] == ["kept"]
    assert "--tool shop/charge --log" in lines[0]
    assert "resolve --tool shop/mail" not in lines[0]
    undone = objects(verb(staged, "table", "--outcome", "undone", "--json"))
    assert {one["call_id"] for one in undone} == {"silent", shop.TAKEN_BACK, f"undo/{shop.TAKEN_BACK}"}
    assert verb(staged, "table", shop.TAKEN_BACK).split()[:2] == ["outcome", "undone"]


@pytest.mark.parametrize(("name", "code"), [("table", 0), ("doctor", 1)])
def test_the_advice_names_the_log_that_was_asked(staged, name, code):
    assert f"--tool shop/charge --log {address(staged)}`" in verb(staged, name, code=code)


def test_the_columns_stay_below_their_names_with_the_ids_of_an_agent(folder):
    call_id = for_step("thread_52b5d71d8a4f4ac85db9cae5", 2, "call_2")
    over(folder, shop.give_up_a_charge, call_id)
    head, first, *_ = verb(folder, "decisions", "--call", call_id).splitlines()
    assert head.index("EVENT") == first.index("TOOL_CALL")
    head, *rows = verb(folder, "resolve", "--tool", "charge", "--no-effect").splitlines()[1:]
    assert {row.index("needs a person") for row in rows if " step/" in row} == {head.index("OUTCOME")}
    assert "reported a success for 2 of them" in rows[-4]


def test_a_timeline_has_the_error_of_each_try(staged):
    assert "  remark    error: RuntimeError: 503: account suspended\n" in verb(staged, "audit", "timeline", shop.CHARGE)


def test_the_printed_command_keeps_an_effect_and_says_who_did(folder):
    lines = verb(folder, "audit", "timeline", shop.MAIL).splitlines()
    (command,) = (shlex.split(line.replace("WHY", "it arrived")) for line in lines if "--keep" in line)
    assert run_verb(*command[1:]).stdout.decode().endswith("the call is kept\n")
    story = json.loads(verb(folder, "audit", "timeline", shop.MAIL, "--json"))["story"]
    assert (story["outcome"], story["note"], story["resolved_by"].split()[0]) == ("kept", "it arrived", "operator")


def test_resolve_takes_the_name_of_a_function_and_the_id_of_a_call_whose_undo_is_stuck(folder):
    assert verb(folder, "resolve", "--tool", "charge").startswith("2 calls of shop/charge have an effect")
    assert "Did you mean shop/charge?" in verb(folder, "resolve", "--tool", "chrage", "--apply", code=2)
    advice = verb(folder, "resolve", "--tool", "mail")
    assert "--keep" in advice
    assert "--apply" not in advice
    recorded = verb(folder, "resolve", shop.STUCK_UNDO, "--no-effect")
    assert recorded.endswith("the call is undone\n")
    assert ("This runs no undo" in recorded, "the compensation" in recorded) == (True, False)
    assert "it is COMMITTED (undone by its undo)" in verb(folder, "resolve", "silent", code=1)


def test_resolve_says_that_it_has_only_asked_for_the_undo(folder):
    said = verb(folder, "resolve", shop.CHARGE)
    assert "It runs only if an agent or a compensator with this tool is running" in said
    assert "epochfence audit timeline " in said
    assert "had no undo" not in said


def test_resolve_warns_if_the_tool_had_no_undo(folder):
    said = verb(folder, "resolve", shop.MAIL)
    assert "shop/mail had no undo" in said
    assert "--keep" in said
    assert "the call still needs a person" in said
    assert shop.MAIL in verb(folder, "resolve", "--tool", "mail")


def test_resolve_creates_no_log_at_a_wrong_path(tmp_path):
    assert "there is no log at" in verb(tmp_path, "resolve", "7", "--no-effect", code=2)
    assert not list(tmp_path.iterdir())


def test_decisions_are_chosen_by_tool_and_time(staged):
    chosen = objects(verb(staged, "decisions", "--tool", "invoice", "--since", "1h", "--json"))
    assert [one["verdict"] for one in chosen] == ["OPEN", "COMMIT"]
    assert "no decision matches" in verb(staged, "decisions", "--since", "2999-01-01T00:00:00Z")


def test_following_ends_when_the_reader_has_left_although_nothing_is_decided(staged):
    with start_verb("decisions", "--follow", "--from-now", "--log", address(staged)) as follower:
        follower.stdout.close()
        try:
            assert follower.wait(60) == 141
        finally:
            follower.kill()


# ---- watch --------------------------------------------------------------------------------------------------------


@contextmanager
def webhook(statuses):
    """A receiver that answers with these statuses, and then with 200."""
    taken = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            body, status = self.rfile.read(int(self.headers["Content-Length"])), statuses.pop(0) if statuses else 200
            taken.extend([json.loads(body)] if status == 200 else [])
            self.send_response(status)
            self.send_header("Location", "/elsewhere")
            self.end_headers()

        def log_message(self, *_):
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/secret", taken
        server.shutdown()


def test_a_webhook_gets_old_and_new_calls_also_after_failures(folder):
    with webhook([503, 302, 429, 500]) as (url, taken):
        with running(start_verb("watch", "--webhook", url, "--log", address(folder))) as watcher:
            until(lambda: len(taken) == 4, "the alarms of the start")
            over(folder, shop.give_up_a_charge, "new")
            until(lambda: len(taken) == 5, "the new alarm")
            watcher.terminate()
            errors = watcher.communicate(timeout=60)[1]
        assert b"the webhook returned HTTP 429" in errors
        assert b"secret" not in errors
    assert {one["call_id"] for one in taken} == shop.NEEDING_A_PERSON | {"new"}
    assert (taken[4]["tool"], taken[4]["conversation"]) == ("shop/charge", "later")
    assert ": RuntimeError." in taken[4]["cause"]
    assert "account suspended" not in json.dumps(taken)
    assert taken[4]["command"] == f"epochfence resolve new --log {address(folder)}"
    assert not [one for one in taken if "4711" in one["text"] or "<" in one["text"] or "arguments" in one]


def test_a_state_file_repeats_only_the_calls_that_a_command_has_not_taken(staged, tmp_path):
    told, state = tmp_path / "told", ("--once", "--state", str(tmp_path / "state"))
    mended = tmp_path / "mended"
    command = f'[ "$CALL_TOOL" != shop/mail -o -e {shlex.quote(str(mended))} ] && cat >> {shlex.quote(str(told))}'
    assert "undelivered alerts: 1" in verb(staged, "watch", *state, "--exec", command, code=1)
    mended.touch()
    for _ in range(2):
        verb(staged, "watch", *state, "--exec", command)
    assert sorted(one["call_id"] for one in objects(told.read_text("utf-8"))) == sorted(shop.NEEDING_A_PERSON)


@pytest.mark.parametrize("words", [["--log", "file:agent.epochfence"], []], ids=["relative path", "epochfence.toml"])
def test_the_command_of_an_alarm_works_in_another_folder(folder, words):
    if not words:
        (folder / "epochfence.toml").write_text('log = "file:agent.epochfence"')
    told = subprocess.run(
        command_line("watch", "--once", "--json", *words),
        cwd=folder,
        env=environment(),
        capture_output=True,
        check=True,
    )
    (command,) = (one["command"] for one in objects(told.stdout.decode()) if one["call_id"] == shop.MAIL)
    assert run_verb(*shlex.split(command)[1:]).stdout.decode().endswith("the call is undone\n")


def test_another_file_is_not_overwritten_as_a_state_file(staged, tmp_path):
    (tmp_path / "notes").write_text("[1]")
    assert "is not a state file" in verb(staged, "watch", "--state", str(tmp_path / "notes"), code=2)
    assert (tmp_path / "notes").read_text() == "[1]"


# ---- metrics ------------------------------------------------------------------------------------------------------


def test_a_files_processor_serves_every_metric_that_the_alert_rules_ask_for(folder):
    with running(start_verb("run", "--log", address(folder), "--metrics-address", "127.0.0.1:0")) as processor:
        port = next(line["port"] for line in map(json.loads, processor.stderr) if line["event"] == "serving")
        assert processor.stdout.readline().startswith(b"ready")

        def scrape():
            text = httpx.get(f"http://127.0.0.1:{port}/metrics", trust_env=False, timeout=60).text
            return [sample for family in text_string_to_metric_families(text) for sample in family.samples]

        def needing_a_person():
            charges = (one for one in scrape() if one.labels.get("tool") == "shop/charge")
            return sum(one.value for one in charges if one.name == "epochfence_calls_needing_a_person")

        assert needing_a_person() == 2
        over(folder, shop.give_up_a_charge, "new", 3)
        until(lambda: needing_a_person() == 3, "the new call in the metrics")
        assert httpx.get(f"http://127.0.0.1:{port}/ready", trust_env=False, timeout=60).status_code == 200
        samples = scrape()
    # tests/tools/integration/test_deployment.py has the other groups.
    group, *_ = yaml.safe_load((ROOT / "examples" / "alerts.yaml").read_text("utf-8"))["groups"]
    for rule in group["rules"]:
        asked = re.findall(r'(epochfence_\w+)(?:{(\w+)="(\w+)"})?', rule["expr"])
        grouped = set(re.findall(r"\$labels\.(\w+)", rule["annotations"]["summary"])) - {"instance"}
        assert asked
        for name, label, value in asked:
            if name.startswith("epochfence_input_lag_"):
                continue  # a file has no lag: see tests/processor/integration/test_metrics.py
            fitting = [one for one in samples if one.name == name and grouped <= one.labels.keys()]
            assert [one for one in fitting if one.labels.get(label, "") == value], rule["alert"]


@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGINT])
def test_a_watcher_that_is_stopped_with_alerts_left_exits_with_the_signal(folder, signum):
    done = run_verb("watch", "--once", "--exec", f"kill -{signum.value} $PPID", "--log", address(folder))
    assert done.returncode == 128 + signum, done.stderr


# ---- files --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "line",
    [
        "audit export out/export",
        "audit export out",
        "audit report --html out/report.html",
        "audit report --html old.html",
        f"audit timeline {shlex.quote(shop.EVIL_ID)} --html old.html",
        "backup out",
        "watch --once --state out/watch.json",
    ],
    ids=lambda line: " ".join(line.split()[:2]),
)
def test_what_a_command_writes_is_for_its_owner(staged, tmp_path, line):
    (tmp_path / "out").mkdir()
    if "old.html" in line:
        (tmp_path / "old.html").touch()
        (tmp_path / "old.html").chmod(0o644)
    command = command_line(*shlex.split(line), "--log", address(staged))
    subprocess.run(command, cwd=tmp_path, env=environment(), umask=0, check=True, capture_output=True)
    modes = {path.stat().st_mode & 0o777 for path in tmp_path.rglob("*") if path != tmp_path / "out"}
    assert {0o600} <= modes <= {0o600, 0o700}


# ---- the console --------------------------------------------------------------------------------------------------


@contextmanager
def console_of(folder, **variables):
    command = command_line("console", "--listen", "127.0.0.1:0", "--log", address(folder))
    with (
        running(subprocess.Popen(command, stdout=subprocess.PIPE, env=environment() | variables)) as process,
        httpx.Client(base_url=process.stdout.readline().decode().strip(), timeout=60, trust_env=False) as client,
    ):
        yield client


@pytest.fixture(scope="module")
def console(staged):
    with console_of(staged) as client:
        until(lambda: "still counting" not in client.get("/").text, "the counts")
        yield client


def text_of(response):
    return " ".join("".join(Parsed(response.text).text).split())


def test_every_link_of_the_console_leads_to_a_page_without_a_strangers_markup(console):
    todo, seen, kinds = ["./", "waiting", "find?text=4711"], set(), set()
    while todo:
        link = todo.pop()
        seen.add(link)
        response = console.get(link)
        assert response.status_code == 200, link
        parsed = Parsed(response.text)
        assert len(parsed.of("script")) == 1
        assert not [a for _, a in parsed.tags if {"src", "onclick", "style"} & a.keys()]
        assert not set("\x1b\u202e") & set(response.text)
        for href in (a["href"] for a in parsed.of("a") if not a["href"].startswith("#")):
            # Filters combine without end, so one link of each kind is followed.
            path, _, query = href.partition("?")
            kind = href if "id=" in query else (path, *sorted(re.findall(r"(\w+)=", query))[:2])
            if kind not in kinds:
                kinds.add(kind)
                todo.append(href)
    assert {f"{page}?{urlencode({'id': shop.EVIL_ID})}" for page in ("call", "conversation")} <= seen


def test_the_first_page_begins_with_the_calls_that_need_a_person(console):
    text = text_of(console.get("/"))
    assert text.index("4 calls need a person") < text.index("Worst:") < text.index("charge for order 4711 timed out")


@pytest.mark.parametrize(
    ("link", "status", "words"),
    [
        ("find?tool=chrage", 400, "Did you mean shop/charge?"),
        ("find?text=x&since=today", 400, "is not a valid time"),
        ("waiting?page=0", 400, "Invalid page"),
        ("call?id=nobody", 404, "No call found with the id"),
        ("conversation", 404, "No calls found for conversation"),
        ("nothing", 404, "no such page"),
    ],
)
def test_a_wrong_request_gets_a_page_that_says_why(console, link, status, words):
    response = console.get(link)
    assert response.status_code == status
    assert words in text_of(response)


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Dest": "document"}, 200),
        ({"Origin": "http://shop.example"}, 403),
        ({"Origin": "null"}, 403),
        ({"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Dest": "image"}, 403),
    ],
)
def test_only_the_consoles_own_pages_are_answered(console, headers, status):
    assert console.get("/", headers=headers).status_code == status


@pytest.mark.parametrize("path", ["/", "/waiting", "/find?text=4711", "/nothing"])
def test_only_the_printed_link_opens_the_console(console, path):
    bare = console.base_url.copy_with(userinfo=b"").join(path)
    for auth in (None, ("epochfence", ""), ("epochfence", "0" * 32)):
        response = httpx.get(bare, auth=auth, trust_env=False)
        assert response.status_code == 401
        assert "4711" not in response.text


def test_each_console_makes_its_own_password():
    assert AccessRules("localhost", None).url_credentials != AccessRules("localhost", "").url_credentials


def test_the_console_only_reads(console):
    assert {console.request(method, "/").status_code for method in ("POST", "PUT", "DELETE")} == {405}


@pytest.mark.parametrize(
    ("host", "token"), [("0.0.0.0", None), ("::", ""), ("console.example", None), ("::1", "short")]
)
def test_another_address_demands_a_long_token(host, token):
    with pytest.raises(UsageError, match=TOKEN_VARIABLE):
        AccessRules(host, token)


def test_with_a_token_each_request_needs_it_and_the_first_page_follows_the_log(folder):
    token = "t" * 16
    with console_of(folder, **{TOKEN_VARIABLE: token}) as client:
        assert token not in str(client.base_url)
        for wrong in ("", "Bearer x", "Basic !", f"Basic {base64.b64encode(token.encode()).decode()}"):
            assert client.get("find?text=4711", headers={"Authorization": wrong}).status_code == 401
        assert client.get("/", auth=("ada", token), headers={"Host": "console.example"}).status_code == 200
        client.headers["Authorization"] = f"Bearer {token}"
        over(folder, shop.give_up_a_charge, "new")
        until(lambda: "5 calls need a person" in client.get("/").text, "the new call on the page")


_TOO_WIDE = """() => {
  document.querySelectorAll('details').forEach(d => { d.open = true; });
  const parts = [document.documentElement, ...document.querySelectorAll('.wide')];
  return parts.reduce((n, e) => n + e.scrollWidth - e.clientWidth, 0);
}"""


@pytest.mark.parametrize("link", ["./", f"call?{urlencode({'id': shop.EVIL_ID})}"], ids=["first page", "call"])
def test_in_a_narrow_browser_a_page_fits_and_nothing_foreign_runs(console, tmp_path, link):
    with tab(500) as shown:
        show(shown, tmp_path, without_policy(console.get(link).text))
        assert shown.evaluate(_TOO_WIDE) == 0
        assert shown.title() != "taken"


def test_in_a_browser_the_first_page_says_for_as_long_as_the_console_does_not_answer(console):
    with tab() as shown:
        shown.goto(str(console.base_url))
        notice = shown.get_by_text("The console does not answer")
        assert notice.is_hidden()
        shown.route("**/*", lambda request: request.abort())
        notice.wait_for()
        shown.unroute("**/*")
        notice.wait_for(state="hidden")  # so the page's own policy lets it ask


def test_in_a_browser_a_selected_command_stays_selected_when_the_first_page_changes(console):
    changed = console.get("/").text.replace("Escalated, by tool and cause", "Changed")
    with tab() as shown:
        shown.goto(str(console.base_url))
        command = shown.locator(".command").nth(1)
        command.click()
        shown.route("**/*", lambda request: request.fulfill(body=changed, content_type="text/html"))
        shown.get_by_text("Changed").wait_for()
        assert shown.evaluate("getSelection().toString().trim()") == command.text_content()
        shown.locator("a[href^='call?']").first.click()
        shown.wait_for_url("**/call?*")
        assert "The password is" not in shown.content()
