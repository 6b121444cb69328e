"""Who may speak with `epochfence mcp serve --listen`. No socket is opened."""

import asyncio
from pathlib import Path

import httpx
import pytest

from epochfence.mcp_proxy.transport.listen import ListenerApp


@pytest.mark.parametrize("token", [None, ""])
def test_without_a_token_a_web_page_under_another_name_is_refused(tmp_path: Path, token: str | None) -> None:
    """An empty variable gives an empty token."""

    async def scene() -> None:
        clients = ListenerApp(tmp_path / "none.toml", "127.0.0.1", token)
        async with httpx.AsyncClient(transport=httpx.ASGITransport(clients)) as page:
            headers = {"Content-Type": "application/json"}
            answers = [
                await page.post(f"http://{name}:8765/mcp", content="{}", headers=headers)
                for name in ("127.0.0.1", "page.example")
            ]
        assert [answer.status_code for answer in answers] == [400, 421]

    asyncio.run(scene())
