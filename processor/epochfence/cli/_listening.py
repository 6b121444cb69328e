"""The option `--listen` of the subcommands that serve HTTP."""

import re
import socket

from epochfence.errors import UsageError

_ADDRESS_PATTERN = re.compile(r"(?:(?P<host>[A-Za-z0-9.-]+):|\[(?P<ipv6>[0-9a-fA-F:.]+)\]:)?(?P<port>[0-9]{1,5})")
"""Matches `host:port`, `[ipv6]:port` or `port`."""


def parse_listen_address(listen: str) -> tuple[str, int]:
    address = _ADDRESS_PATTERN.fullmatch(listen.strip())
    if address is None or int(address["port"]) > 65_535:
        raise UsageError(f"invalid --listen {listen!r:.80}: write HOST:PORT, such as 127.0.0.1:9470")
    return address["host"] or address["ipv6"] or "127.0.0.1", int(address["port"])


def open_listener(host: str, port: int) -> socket.socket:
    try:
        listener = socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except (OSError, UnicodeError, TypeError) as error:
        reason = getattr(error, "strerror", None) or error
        raise UsageError(f"cannot listen on {host}:{port} ({reason}): choose another address with --listen") from None
    # Connections inherit this. Without it, a response's body waits 40 ms for the acknowledgement of its headers.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return listener


def format_host(host: str) -> str:
    return f"[{host}]" if ":" in host else host
