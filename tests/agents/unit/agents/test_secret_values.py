"""A dict's key that is named like a secret keeps its text out of the log."""

from contextlib import suppress

import pytest
from pydantic import BaseModel, SecretStr

from epochfence import Fence, fenced_create, fenced_overwrite
from epochfence.agents import AnswerNotStoredError
from epochfence.errors import UsageError
from tests.support.logs.file_clock import records_of
from tests.support.logs.file_log import end_processors

SECRET = "made-up-value-81"


@pytest.fixture
def start(tmp_path):
    yield lambda *tools: Fence.start(tools, connection=f"file:{tmp_path / 'log'}", tenant=None)
    end_processors(tmp_path / "log")
    assert SECRET not in repr(records_of(tmp_path / "log"))


def step(fence, number=1):
    return fence.step("chat", step=number, tool_call_id="a")


def test_an_argument_or_an_old_state_is_refused_before_the_tool_starts(start):
    started = []

    def add(config: dict) -> None:
        started.append(config)

    def reset(user: str) -> None:
        started.append(user)

    add = fenced_create(undo=repr, logged="token")(add)
    reset = fenced_overwrite(resource=lambda args: "u", before=lambda args: [{"password": SECRET}], undo=repr)(reset)
    harmless = {"token": "BTC", "next_token": "2", "password": "", "secret": "***", "pin": None}
    with start(add, reset) as fence:
        for number, config in enumerate([{"password": SECRET}, {"ann@example.com": [{"apiKey": [SECRET]}]}]):
            with step(fence, number), pytest.raises(UsageError, match=r'config\.\w+ in .*unlogged="config"'):
                add(config)
        with step(fence, 2), pytest.raises(UsageError, match="before= would store password"):
            reset("ann")
        with step(fence, 3):
            add(harmless)
    assert started == [harmless]


def test_an_answer_reaches_its_caller_whole_and_its_undo_without_the_secret(start):
    undone = []

    @fenced_create(undo=lambda undo: undone.append(undo.result))
    def issue() -> dict:
        return {"id": 7, "keys": [{"name": b"ci", "client_secret": SECRET}]}

    with start(issue) as fence:
        with step(fence):
            assert issue()["keys"][0]["client_secret"] == SECRET
        with step(fence), pytest.raises(AnswerNotStoredError, match="logged="):
            issue()
        fence.rollback_blocking("chat")
    assert (undone[0]["id"], undone[0]["keys"][0]["name"]) == (7, b"ci")


@pytest.mark.parametrize(
    "use",
    [
        lambda key: key.get("token"),
        lambda key: key.pop("token", None),
        lambda key: dict(**key),
        lambda key: [f"{value}" for value in key.values()],
        lambda key: "token" in key and key["token"],
    ],
)
def test_an_undo_that_uses_a_secret_of_the_answer_is_escalated_even_if_it_catches_the_error(start, use):
    def revoke(undo):
        with suppress(Exception):
            use(undo.result["keys"][0])

    @fenced_create(undo=revoke)
    def issue() -> dict:
        return {"keys": [{"id": 7, "token": SECRET}]}

    with start(issue) as fence:
        with step(fence):
            issue()
        [left] = fence.rollback_blocking("chat").not_undone
    assert "'token'" in left.reason


def test_a_model_is_stored_without_a_plain_secret_and_rebuilt_with_a_secret_str(start):
    class Plain(BaseModel):
        api_key: str

    class Hidden(BaseModel):
        api_key: SecretStr

    @fenced_create(undo=repr)
    def plain() -> Plain:
        return Plain(api_key=SECRET)

    @fenced_create(undo=repr)
    def hidden() -> Hidden:
        return Hidden(api_key=SECRET)

    @fenced_create(undo=repr, logged="api_key")
    def harmless() -> Plain:
        return Plain(api_key="public")

    with start(plain, hidden, harmless) as fence:
        with step(fence, 0):
            assert plain().api_key == SECRET
        for _ in range(2):
            with step(fence):
                assert (type(hidden()), harmless()) == (Hidden, Plain(api_key="public"))
