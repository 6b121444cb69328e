"""The tools of the recipes for rejected requests, as the page has them, against a server on loopback."""

import pytest

from epochfence.agents import Fence, NotDone
from tests.support.logs.file_log import end_processors
from tests.support.markdown import blocks, section
from tests.support.processes.verbs import ROOT
from tests.support.servers.planned_http import answer
from tests.support.servers.planned_http import serve as serve

# The page describes this tool in words.
READS_FIRST = """
class NotSentError(Exception):
    pass


@fenced_irreversible(key=None, no_effect=(is_refusal, NotSentError))
def collect_from(customer: int) -> dict:
    try:
        address = client.get(f"/customers/{customer}").raise_for_status().json()["address"]
    except httpx.HTTPError as error:
        raise NotSentError("the address could not be read") from error
    return client.post("/pickups", json={"address": address}).raise_for_status().json()
"""


@pytest.fixture
def call(serve, monkeypatch, tmp_path):
    """Calls a tool of the page in a step. A repeated step runs the tool again only if it has had no effect."""
    for name, value in {"SHIPPING_URL": serve(), "GITHUB_API_URL": serve(), "GITHUB_TOKEN": "dummy"}.items():
        monkeypatch.setenv(name, value)
    page = {"__name__": "page"}
    examples = section((ROOT / "docs/guides/recipes.md").read_text("utf-8"), "Rejected requests")
    exec("\n".join(blocks(examples, "python")), page)
    exec(READS_FIRST, page)

    def in_step(conversation, name, *args):
        with fence.step(conversation, step=1, tool_call_id="a"):
            return page[name](*args)

    tools = [page[name] for name in ("report", "print_labels", "collect_from")]
    try:
        with page["client"], Fence.start(tools, connection=f"file:{tmp_path}/log", tenant=None) as fence:
            yield in_step
    finally:
        end_processors(tmp_path / "log")


def test_the_predicate_covers_a_missing_repository_and_the_sdk_sends_once(serve, call):
    from github import GithubException

    serve(answer(404, {"message": "Not Found"}), answer(502, {}), answer(201, {"number": 7, "url": "/issues/7"}))
    with pytest.raises(GithubException):
        call("missing", "report", "shop/odrers", "late")
    with pytest.raises(NotDone, match="not known"):
        call("lost", "report", "shop/orders", "late")
    assert call("healthy", "report", "shop/orders", "late") == 7


@pytest.mark.parametrize("fault", [answer(429), answer(404), "cut"])
def test_a_failed_poll_finds_the_same_job(serve, call, fault):
    jobs = set()

    def accept(request):
        jobs.add(request.headers["Idempotency-Key"])
        return answer(202, {"id": 1, "status": "queued"})

    serve(answer(422, "too many"), accept, fault, accept, answer(200, {"id": 1, "status": "done"}))
    with pytest.raises(Exception, match="too many") as raised:
        call("rejected", "print_labels", 1000)
    assert raised.typename == "RejectedError"
    assert (call("accepted", "print_labels", 3)["status"], len(jobs)) == ("done", 1)


def test_a_rate_limit_on_the_first_read_has_no_effect_and_a_lost_write_is_in_doubt(serve, call):
    serve(answer(429, {}), answer(200, {"address": "Main Street 1"}), answer(504, {}))
    with pytest.raises(Exception, match="could not be read") as raised:
        call("limited", "collect_from", 1)
    assert raised.typename == "NotSentError"
    with pytest.raises(NotDone):
        call("lost", "collect_from", 1)
