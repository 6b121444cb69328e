"""Which of a client's lines are for the fence, however they are written."""

import asyncio
import json

import pytest

from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy.transport.messages import RpcMessage, to_line
from epochfence.mcp_proxy.transport.session import PassThrough, Session
from epochfence.testing import run
from tests.support.mcp_peers.in_virtual_time import AskingServer


class Fenced(PassThrough):
    """Every tool is fenced but `read`."""

    def __init__(self) -> None:
        self.called: list[RpcMessage] = []

    def should_intercept(self, session: Session, tool: str) -> bool:
        return tool != "read"

    async def call(self, session: Session, request: RpcMessage, line: bytes) -> bytes | None:
        self.called.append(request)
        return None


class Server(AskingServer):
    """Notes what it gets."""

    def __init__(self) -> None:
        super().__init__()
        self.got: list[bytes] = []

    async def send(self, line: bytes) -> None:
        self.got.append(line)

    async def has_a_line(self) -> None:
        while not self.got:
            await asyncio.sleep(0)


ODD = pytest.mark.parametrize(
    "value",
    [b'"\xff"', b'"\x01"', b"1" * 5_000, b"1e999", b"NaN", b'"\\ud800"'],
    ids=["no UTF-8", "a control character", "5000 digits", "infinite", "NaN", "half a character"],
)


@ODD
def test_no_odd_line_goes_round_the_fence(value: bytes) -> None:
    async def scene() -> None:
        fenced, server = Fenced(), Server()
        session = Session(server, fenced, None)
        call = b'{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{"name":"book","arguments":{"a":%s}}}\n'
        await session.handle_client_line(call % value)
        assert server.got == []
        assert [json.dumps(one["id"]) for one in fenced.called] == ["1"]

    run(scene())


@ODD
def test_no_odd_answer_goes_round_the_fence(value: bytes) -> None:
    """The client would have it, and the call would be undone as one without an answer."""

    async def scene() -> None:
        told: asyncio.Queue[bytes] = asyncio.Queue()
        server = Server()
        session = Session(server, Fenced(), told.put)
        relaying = asyncio.create_task(session.relay())
        asking = asyncio.create_task(session.request({"jsonrpc": "2.0", "id": 1, "method": "tools/call"}))
        await asyncio.sleep(0)
        line = b'{"jsonrpc":"2.0","id":1,"result":{"content":[],"structuredContent":{"a":%s}}}\n' % value
        server.says(line)
        assert (await asking).line == line
        assert told.empty()
        relaying.cancel()

    run(scene())


def test_a_line_that_is_no_message_is_for_the_server_to_judge() -> None:
    async def scene() -> None:
        server = Server()
        await Session(server, Fenced(), None).handle_client_line(b"no JSON\n")
        assert server.got == [b"no JSON\n"]

    run(scene())


class Asking(Fenced):
    """The server gets each call. `gives_up`: the client has its answer before the server's."""

    def __init__(self, *, gives_up: bool = False) -> None:
        super().__init__()
        self._gives_up = gives_up

    async def call(self, session: Session, request: RpcMessage, line: bytes) -> bytes | None:
        self.asking = asyncio.create_task(session.request(request, line))
        return b"it is being undone\n" if self._gives_up else (await self.asking).line


def test_a_client_answers_a_question_that_has_the_id_of_its_own_call() -> None:
    """Server and client number their requests apart, and both begin with small numbers."""

    async def scene() -> None:
        told: asyncio.Queue[bytes] = asyncio.Queue()
        server = Server()
        session = Session(server, Asking(), told.put)
        relaying = asyncio.create_task(session.relay())
        await session.handle_client_line(to_line({"id": 2, "method": "tools/call", "params": {"name": "book"}}))
        await server.has_a_line()
        question = to_line({"id": 2, "method": "elicitation/create", "params": {}})
        server.says(question)
        assert await told.get() == question
        answer = to_line({"id": 2, "result": {"action": "accept"}})
        await session.handle_client_line(answer)
        assert server.got[1:] == [answer]
        booked = to_line({"id": 2, "result": {"content": []}})
        server.says(booked)
        assert await told.get() == booked
        relaying.cancel()

    run(scene())


def test_a_cancellation_that_crosses_our_answer_does_not_reach_the_server() -> None:
    """A server that obeys gives no late answer, and that tells what to undo."""

    async def scene() -> None:
        told: asyncio.Queue[bytes] = asyncio.Queue()
        server, fenced = Server(), Asking(gives_up=True)
        session = Session(server, fenced, told.put)
        await session.handle_client_line(to_line({"id": 2, "method": "tools/call", "params": {"name": "book"}}))
        assert await told.get() == b"it is being undone\n"
        assert session.running_handlers == []
        await server.has_a_line()
        await session.handle_client_line(to_line({"method": "notifications/cancelled", "params": {"requestId": 2}}))
        assert len(server.got) == 1
        fenced.asking.cancel()

    run(scene())


@pytest.mark.parametrize("method", ["tools/call", "resources/read"])
def test_a_request_with_the_id_of_a_call_that_still_runs_is_refused(method: str) -> None:
    """Its answer would be taken for the late one of that call, and tell what to undo."""

    async def scene() -> None:
        told: asyncio.Queue[bytes] = asyncio.Queue()
        server, fenced = Server(), Asking(gives_up=True)
        session = Session(server, fenced, told.put)
        relaying = asyncio.create_task(session.relay())
        await session.handle_client_line(to_line({"id": 2, "method": "tools/call", "params": {"name": "book"}}))
        assert await told.get() == b"it is being undone\n"
        await server.has_a_line()
        await session.handle_client_line(to_line({"id": 2, "method": method, "params": {"name": "read"}}))
        refused = json.loads(await told.get())
        assert refused["id"] == 2
        assert "a request needs an id that no other request has" in refused["error"]["message"]
        assert len(server.got) == 1
        late = to_line({"id": 2, "result": {"content": []}})
        server.says(late)
        assert (await fenced.asking).line == late
        relaying.cancel()

    run(scene())


class PagedServer(AskingServer):
    """Lists one tool on each of its pages."""

    def __init__(self, pages: int) -> None:
        super().__init__()
        self.pages = pages

    async def send(self, line: bytes) -> None:
        request = json.loads(line)
        page = int(request["params"].get("cursor", 1))
        result = {"tools": [{"name": f"tool_{page}"}]}
        if page < self.pages:
            result["nextCursor"] = str(page + 1)
        self.says(to_line({"jsonrpc": "2.0", "id": request["id"], "result": result}))


def test_a_list_of_tools_is_read_whole_or_refused() -> None:
    async def listed(pages: int) -> int:
        session = Session(PagedServer(pages), PassThrough(), None)
        relaying = asyncio.create_task(session.relay())
        try:
            await session.list_tools()
        finally:
            relaying.cancel()
        return len(session.tools)

    assert run(listed(100)) == 100
    with pytest.raises(EpochfenceError, match="has not ended after 100 pages"):
        run(listed(101))
