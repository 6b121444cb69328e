"""`epochfence run`: starts the processor.

With Kafka, this process supervises workers, which run this same command with the hidden --worker option. A file log is
processed in this process. The engine is imported lazily, since every import in the supervisor delays the workers.
"""

import sys
from contextlib import nullcontext
from typing import Annotated

import typer

from epochfence.cli._options import BootstrapServers, Prefix
from epochfence.cli._streams import WriteErrorPolicy, set_write_error_policy
from epochfence.engine.process.preflight import run_preflight
from epochfence.engine.process.supervisor import (
    StopFlag,
    build_worker_command,
    format_client_id,
    report_failure_to_parent,
    report_to_parent,
    supervise,
)
from epochfence.log.discovery import find_log
from epochfence.log.file.paths import is_file_address, resolve_log_path
from epochfence.log.kafka.elections import retry_during_election
from epochfence.logger import Logger, configure_logs
from epochfence.settings import load_settings
from epochfence.system.gc_tuning import reduce_gc_frequency

log = Logger()


def register(app: typer.Typer) -> None:
    app.command("run", epilog="Example: epochfence run --slot blue --workers 2")(run)


def run(
    slot: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="Unique, stable name of this processor. Default: the setting `slot`."),
    ] = None,
    workers: Annotated[
        int, typer.Option(min=1, max=64, metavar="N", help="Number of worker processes: NAME-0, NAME-1, …")
    ] = 1,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
    metrics_address: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help="Address of /metrics, /ready and /live. Worker K uses the port + K. An empty value turns them off. "
            "Default: the setting `metrics_address`.",
        ),
    ] = None,
    worker: int | None = typer.Option(
        None, hidden=True, help="Which worker this process is. Without it: their parent."
    ),
    is_restart: bool = typer.Option(False, "--again", hidden=True, help="This worker has ended before."),
    store_failures: int = typer.Option(0, hidden=True, help="How often this worker's store has failed recently."),
    is_child: bool = typer.Option(False, "--child", hidden=True, help="Leave when standard input ends."),
) -> None:
    """Run the processor: it reads every event and writes one decision for each, until SIGTERM or Ctrl-C.

    After each partition assignment, a worker prints `ready slot=NAME-0 partitions=0,1,2,3` on standard output. Logs are
    JSON lines on standard error, without arguments or payloads.

    With a file log, --workers is ignored, and metrics are served only if an address is set.
    """
    set_write_error_policy(WriteErrorPolicy.IGNORE)  # the processor must survive a closed output pipe
    configure_logs()
    settings = load_settings(
        slot=slot, bootstrap_servers=bootstrap_servers, topic_prefix=prefix, metrics_address=metrics_address
    )
    address = find_log(settings)
    should_stop = StopFlag(is_child=is_child)
    if is_file_address(address):
        from epochfence.engine.file.run import run_in_foreground

        if workers > 1:
            log.warning("--workers is ignored, because a file log has one worker: remove it, or use Kafka")
        reduce_gc_frequency()
        run_in_foreground(resolve_log_path(address), settings, _announce, should_stop)
        return
    if worker is None:
        retry_during_election(lambda: run_preflight(settings, address), settings, address)
        slots = [f"{settings.slot}-{index}" for index in range(workers)]
        worker_args = ["--slot", settings.slot, "--bootstrap-servers", address, "--prefix", settings.topic_prefix]
        if metrics_address is not None:
            worker_args += ["--metrics-address", metrics_address]
        worker_args += ["--workers", str(workers)]

        def build_command(worker_slot: str) -> list[str]:
            index = worker_slot.rpartition("-")[2]
            return build_worker_command([*worker_args, "--worker", index])

        sys.exit(supervise(slots, build_command, should_stop))

    # This process is a worker. The supervisor has added --child, and --again if it is restarting it.
    from epochfence.engine.process.acl_wait import run_worker
    from epochfence.engine.process.status_server import serve_worker_status
    from epochfence.engine.process.store_failures import back_off_after_store_failure

    reduce_gc_frequency()
    worker_slot = f"{settings.slot}-{worker}"
    if workers > 1:
        settings.kafka.setdefault("client.id", format_client_id(workers))
    with (
        report_failure_to_parent() if is_child else nullcontext(),
        serve_worker_status(settings, address, worker_slot, worker) as metrics,
        back_off_after_store_failure(
            metrics.health, should_stop, earlier_failures=store_failures, is_restart=is_restart
        ),
    ):
        report = report_to_parent if is_child and workers > 1 else None
        run_worker(
            settings, address, worker_slot, _announce, should_stop, metrics, is_restart=is_restart, report_status=report
        )


def _announce(line: str) -> None:
    print(line, flush=True)
