"""The proxy's tests judge by the seats of this server, so it must not lose one itself."""

import sys

from tests.support.mcp_peers import mcp_server
from tests.support.mcp_peers.mcp_client import Client
from tests.support.waiting import until


def test_concurrent_bookings_get_a_reference_each(tmp_path):
    seats = [str(number) for number in range(40)]
    with Client([sys.executable, mcp_server.__file__, str(tmp_path)]) as client:
        requests = [client.begin("book", seat=seat, take_when="go") for seat in seats]
        until(lambda: {f"begin {seat}" for seat in seats} <= set(mcp_server.done(tmp_path)), "all bookings to begin")
        (tmp_path / "go").touch()
        references = [client.result(request)["structuredContent"]["reference"] for request in requests]
    assert mcp_server.held(tmp_path) == dict(zip(references, seats, strict=True))
    assert len(set(references)) == len(seats)
