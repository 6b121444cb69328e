"""Keeps the toolkits away from everything but the backend: other hosts, the user's credentials, and the checkout."""

import os
import sys
from contextlib import chdir, contextmanager
from tempfile import TemporaryDirectory
from unittest.mock import patch

_VARIABLES = {
    "AGNO_TELEMETRY": "false",
    "AWS_ACCESS_KEY_ID": "dummy",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_MAX_ATTEMPTS": "1",
    "AWS_SECRET_ACCESS_KEY": "dummy",
    "BYPASS_TOOL_CONSENT": "true",  # Strands would ask on the terminal before each write
    "KLAVIS_API_KEY": "dummy",
    "LANGSMITH_TRACING": "false",
    "NO_PROXY": "*",
    "OTEL_SDK_DISABLED": "true",
}


@contextmanager
def confined_to(backend):
    """Refuse every other address for the rest of the process. Fail at the end, because a tool may catch the refusal."""
    refused = []

    def check(event, args):
        if event in ("socket.connect", "socket.sendto", "socket.sendmsg"):
            target = args[1]
        elif event in ("socket.getaddrinfo", "socket.gethostbyname", "socket.gethostbyaddr"):
            target = args[0]
        else:
            return
        if target not in (None, backend.server_address, backend.server_address[0]):
            refused.append(target)
            raise PermissionError(f"{target} is not the backend")

    sys.addaudithook(check)
    with TemporaryDirectory() as home, chdir(home):
        variables = {**_VARIABLES, "HOME": home, "AWS_ENDPOINT_URL": backend.url}
        with patch.dict(os.environ, variables, clear=True):
            yield
    assert not refused, f"a toolkit has tried to reach {refused}"
