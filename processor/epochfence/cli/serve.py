"""`epochfence serve`: runs tools that are HTTP handlers, and takes calls over HTTP."""

import asyncio
import os
import socket
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated

import typer

from epochfence.cli._listening import format_host, open_listener, parse_listen_address
from epochfence.cli._options import BootstrapServers, Prefix
from epochfence.engine.process.supervisor import StopFlag
from epochfence.errors import UsageError, extra
from epochfence.logger import configure_logs
from epochfence.operations.status_endpoint import serve_statuses
from epochfence.serving.config import read_config
from epochfence.serving.journals import open_journal
from epochfence.serving.status import DEFAULT_ADDRESS, ServerStatus
from epochfence.settings import load_settings
from epochfence.system.gc_tuning import reduce_gc_frequency

TOKEN_VARIABLE = "EPOCHFENCE_HTTP_TOKEN"


def register(app: typer.Typer) -> None:
    app.command("serve", epilog="Example: epochfence serve tools.toml --listen 127.0.0.1:8080")(serve)


def serve(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The config, with the URLs of each tool.")],
    listen: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT", help="Take calls over HTTP at this address. Port 0 picks a free port."),
    ] = None,
    name: Annotated[
        str | None,
        typer.Option(
            "--name", metavar="NAME", help="This replica's name in the journal. Default: the host's name and the port."
        ),
    ] = None,
    new_journal: Annotated[
        bool, typer.Option("--new-journal", help="Replace the tools' journal. Stop all its servers first.")
    ] = False,
    metrics_address: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT", help=f"Address of /metrics, /ready and /live. Default: {DEFAULT_ADDRESS}."),
    ] = None,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
) -> None:
    """Run tools and undos that are HTTP handlers, and take calls over HTTP, until SIGTERM or Ctrl-C.

    Without --listen, it only serves the calls that planners write to the log themselves. With it, each request needs
    the bearer token in `EPOCHFENCE_HTTP_TOKEN`. There is no TLS, so use a reverse proxy. It needs the `serve` extra.
    """
    with extra("serve", is_usage_error=True):
        from epochfence.serving import service
    config = read_config(file)
    token = os.environ.get(TOKEN_VARIABLE, "").strip()
    if listen is not None and not token:
        raise UsageError(f"--listen needs a token. Set {TOKEN_VARIABLE}, for example from `openssl rand -hex 32`")
    configure_logs()
    reduce_gc_frequency()
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
    if metrics_address is None and not settings.metrics_address:
        metrics_address = ""
    status = ServerStatus()
    should_stop = StopFlag()
    with ExitStack() as stack:
        listener = None if listen is None else stack.enter_context(open_listener(*parse_listen_address(listen)))
        stack.enter_context(serve_statuses([status], metrics_address, DEFAULT_ADDRESS))
        options = service.ServeOptions(
            config=config,
            journal=stack.enter_context(open_journal(config.journal, file)),
            name=name or socket.gethostname() + ("" if listener is None else f":{listener.getsockname()[1]}"),
            is_journal_new=new_journal,
            listener=listener,
            token=token,
        )

        def on_ready() -> None:
            where = ""
            if listener is not None:
                host, port = listener.getsockname()[:2]
                where = f" at http://{format_host(host)}:{port}"
            print(f"serving {', '.join(config.tools)}{where}", flush=True)

        asyncio.run(service.serve(settings, options, status, should_stop, on_ready))
