"""A daemon of 0.2.0 or 0.6.0 is killed, and one of this version takes over its log and its state directory."""

import asyncio
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

import epochfence
from epochfence.clients import connect
from epochfence.settings import load_settings
from tests.releases.earlier_version import VERSION_0_2_0, VERSION_0_6_0, VERSION_0_7_1, VERSION_0_9_0, unpack_commit
from tests.support.logs.file_log import end_processors
from tests.support.mcp_peers.mcp_client import Fence, log_in_file, words
from tests.support.waiting import until

BY_RESULT = 'undo = "cancel_booking"\nundo_arguments = { reference = "$.result.structuredContent.reference" }\n'
TOOLS = f"""
[tools.book]
timeout_s = 10
undo = "free_seat"
undo_arguments = {{ seat = "$.arguments.seat" }}
[tools.book-late]
{BY_RESULT}
[tools.book-order]
key = "$.arguments.order"
{BY_RESULT}
[tools.big]
key = "$.arguments.order"
"""
RELEASED_IDS = {
    "key/seats%2Fbook-order/%22o1%22/0",
    "key/seats%2Fbook-order/%22undone%22/0",
    "key/seats%2Fbook-order/%22undone%22/1",
    "key/seats%2Fbook-order/%7B%22a%22:1,%22b%22:%5B2%5D%7D/0",
}


class Installation:
    """A released version, which a client starts if it has `variables`."""

    def __init__(self, commit: str, directory: Path) -> None:
        self.commit = commit
        self._link = directory / "installed"
        self._link.symlink_to(unpack_commit(commit, directory))
        self.variables = {"PYTHONPATH": str(self._link)}

    def upgrade(self, fence: Fence) -> dict[str, str]:
        """Return the variables that start this version."""
        if self.commit == VERSION_0_2_0:
            end_processors(Path(fence.variables["EPOCHFENCE_LOG"].removeprefix("file:")))  # it applies rules 2
            return {}
        # Later releases count PYTHONPATH as part of a client's account, so replace the package in place, as pip does.
        self._link.unlink()
        self._link.symlink_to(Path(epochfence.__file__).parents[1])
        return self.variables


# A preloaded interpreter would keep the old package after it has been replaced.
@pytest.fixture(
    params=[
        VERSION_0_2_0,
        pytest.param(VERSION_0_6_0, marks=pytest.mark.cold_start),
        pytest.param(VERSION_0_7_1, marks=pytest.mark.cold_start),
    ]
)
def released(request: pytest.FixtureRequest, tmp_path: Path) -> Installation:
    return Installation(request.param, tmp_path / "released")


@pytest.fixture
def fence(tmp_path: Path) -> Iterator[Fence]:
    with Fence(tmp_path / "own", TOOLS, **log_in_file(tmp_path)) as fence:
        yield fence


def ids_of_keys(fence: Fence) -> set[str]:
    async def read() -> set[str]:
        async with connect(load_settings(log=fence.variables["EPOCHFENCE_LOG"])) as connection:
            return {one.call_id for one in await connection.calls(lambda one: one.tool == "seats/book-order")}

    return asyncio.run(read())


def book_with_keys(fence: Fence, **variables: str) -> list[str]:
    """Use three keys, one of them again after an undo. Returns the answers."""
    with fence.client(**variables) as client:
        number = client.begin("book-order", seat="0", order="undone", say_when="said")
        until(lambda: fence.held() == ["0"], "the seat to be taken")
        client.cancel(number)
        fence.let("said")
        until(lambda: fence.held() == [], "the seat to be free")
        until(lambda: "isError" not in client.call("book-order", seat="1", order="undone"), "the key to be free")
        orders = (("1", "undone"), ("2", "o1"), ("2", {"b": [2], "a": 1}))
        return [words(client.call("book-order", seat=seat, order=key)) for seat, key in orders]


def test_keys_have_their_released_call_ids_where_no_account_is_involved(fence: Fence) -> None:
    fence.config.write_text(fence.config.read_text().replace("[server]", '[server]\naccount = ["SHOP_TOKEN"]'))
    book_with_keys(fence)
    assert ids_of_keys(fence) == RELEASED_IDS


@pytest.mark.rotating(one_in=3)
def test_a_key_of_the_released_version_has_no_second_effect(fence: Fence, released: Installation) -> None:
    first = book_with_keys(fence, **released.variables, SHOP_TOKEN="t")
    with fence.client(**released.variables, SHOP_TOKEN="t") as client:
        client.call("big", size=1_000_000, order="large")
    fence.kill_daemon()
    if released.commit == VERSION_0_2_0:  # later releases add the account to the id
        assert ids_of_keys(fence) == RELEASED_IDS
    with fence.client(**released.upgrade(fence), SHOP_TOKEN="t") as client:
        keys = ("undone", "o1", {"a": 1, "b": [2]})
        repeats = [client.call("book-order", seat=seat, order=key) for seat, key in zip("122", keys, strict=True)]
        assert [words(repeat).partition("[epochfence]")[0] for repeat in repeats] == first
        assert all("differ: seat." in words(client.call("book-order", seat="3", order=key)) for key in keys)
        assert len(client.call("big", size=1_000_000, order="large")["structuredContent"]["data"]) == 1_000_000
    assert fence.held() == ["1", "2", "2"]


@pytest.mark.rotating(one_in=3)
def test_the_undos_that_the_released_version_owes_are_paid(fence: Fence, released: Installation) -> None:
    victim = fence.client(**released.variables).__enter__()
    victim.call("book", seat="wanted")
    fence.let("no-undo")
    late = victim.begin("book-late", seat="answered late", say_when="said")
    victim.begin("book", seat="running", say_when="never")
    until(lambda: len(fence.held()) == 3, "the seats to be taken")
    victim.cancel(late)
    fence.let("said")
    until(lambda: fence.done().count("cancel fails") > 1, "an undo that fails")
    fence.kill_daemon()
    victim.leave()
    (fence.data / "no-undo").unlink()
    with fence.client(**released.upgrade(fence)):
        until(lambda: fence.held() == ["wanted"], "the seats to be free", 60)
        until(lambda: "open calls: 0" in fence.verb("status").stdout, "the calls to be over", 60)


@pytest.mark.cold_start
def test_a_client_refuses_the_daemon_of_another_release(fence: Fence, tmp_path: Path) -> None:
    """That daemon would make the client's calls by the old rules."""
    released = Installation(VERSION_0_9_0, tmp_path / "released")
    with fence.client(**released.variables) as old:
        old.call("book", seat="before")
        variables, daemon = released.upgrade(fence), fence.daemon()
        refused = fence.client(**variables)
        assert refused.leave() == 2
        assert f"run `kill {daemon}`".encode() in refused.errors
    os.kill(daemon, signal.SIGTERM)
    until(lambda: fence.daemon() is None, "the daemon to be gone")
    with fence.client(**variables) as new:
        new.call("book", seat="after")
    assert sorted(fence.held()) == ["after", "before"]
