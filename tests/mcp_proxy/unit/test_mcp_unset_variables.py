"""The error for an unset `${NAME}` names the file and the key."""

from pathlib import Path

import pytest

from epochfence.mcp_proxy.config import parse_config
from epochfence.mcp_proxy.transport import servers

URL = 'url = "https://shop.test"\n'
OAUTH = 'oauth.client_id = "a"\noauth.issuer = "https://shop.test"\n'


@pytest.mark.parametrize(
    ("resolve", "other_keys", "key"),
    [
        (servers.resolve_environment, 'command = ["shop"]\n', "env.KEY"),
        (servers.resolve_headers, URL, "headers.X-Key"),
        (servers.resolve_client_secret, URL + OAUTH, "oauth.client_secret"),
    ],
)
def test_error_names_file_and_key(resolve, other_keys, key):
    text = f'[server]\nname = "shop"\n{other_keys}{key} = "s3cr3t${{TOKEN}}"'
    config = parse_config(text, Path("shop.toml"))
    with pytest.raises(servers.ServerNotStartedError) as raised:
        resolve(config.server, servers.Handshake({}, "."))
    assert str(raised.value).startswith(f"shop.toml: [server] `{key}` uses ${{TOKEN}}, which is not set.")
    assert config == parse_config(text, Path("copy.toml"))
