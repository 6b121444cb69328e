"""What `epochfence serve` sends to a tool's URL, and what a failure proves."""

import asyncio
import gzip
import socket
from contextlib import aclosing

import pytest

from epochfence.serving.sender import AnswerTooLargeError, NoAnswerError, NotConnectedError, Sender

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nSet-Cookie: user=a\r\n\r\nok"
BOMB = gzip.compress(b" " * 20_000_000)


def post_all(*replies, may_reuse_connection=True):
    """Send one request for each reply, of which None drops the connection. Return the results and what arrived."""
    arrived = []

    async def answer(reader, writer):
        while head := await read_head(reader):
            await reader.readexactly(2)
            arrived.append((writer.get_extra_info("peername"), head))
            if (reply := replies[min(len(arrived), len(replies)) - 1]) is None:
                break
            writer.write(reply)
        writer.close()

    async def run():
        results = []
        async with await asyncio.start_server(answer, "127.0.0.1", 0) as server, aclosing(Sender()) as sender:
            url = f"http://localhost:{server.sockets[0].getsockname()[1]}/book?key=a-secret"
            for _ in replies:
                posting = sender.post(url, b"{}", {}, 60, may_reuse_connection=may_reuse_connection)
                results += await asyncio.gather(posting, return_exceptions=True)
        return results

    return asyncio.run(run()), arrived


async def read_head(reader):
    try:
        return await reader.readuntil(b"\r\n\r\n")
    except (asyncio.IncompleteReadError, ConnectionError):
        return None


def test_a_request_on_a_reused_connection_that_breaks_is_not_sent_again():
    (first, second), arrived = post_all(OK, None)
    assert (first.body, type(second)) == (b"ok", NoAnswerError)
    assert (len(arrived), len({peer for peer, _ in arrived})) == (2, 1)


def test_a_cookie_is_not_sent_back():
    _, arrived = post_all(OK, OK, may_reuse_connection=False)
    assert len({peer for peer, _ in arrived}) == 2
    assert b"cookie" not in arrived[1][1].lower()


@pytest.mark.parametrize(
    ("reply", "error"),
    [
        (b"not HTTP\r\n\r\n", NoAnswerError),
        (
            b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\nContent-Length: %d\r\n\r\n%s" % (len(BOMB), BOMB),
            AnswerTooLargeError,
        ),
    ],
    ids=["garbage", "large when unpacked"],
)
def test_a_bad_answer_proves_nothing_and_its_error_has_no_url(reply, error):
    [result], _ = post_all(reply)
    assert (type(result), "a-secret" in str(result)) == (error, False)


def test_a_tls_handshake_that_never_ends_has_sent_nothing():
    async def post(url):
        async with aclosing(Sender()) as sender:
            await sender.post(url, b"{}", {}, 0.05, may_reuse_connection=True)

    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(NotConnectedError):
        asyncio.run(post(f"https://127.0.0.1:{silent.getsockname()[1]}"))
