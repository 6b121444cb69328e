"""`epochfence watch`: polls the log and sends an alert for each call that is escalated to an operator."""

import time
from pathlib import Path
from typing import Annotated

import typer

from epochfence.audit.escalated_calls import EscalatedCalls
from epochfence.cli._line_printer import LinePrinter, no_wrap
from epochfence.cli._log_options import format_portable_options, open_live_log
from epochfence.cli._options import BootstrapServers, Prefix
from epochfence.cli._streams import (
    WriteErrorPolicy,
    notify,
    print_json_line,
    raise_if_pipe_closed,
    set_write_error_policy,
)
from epochfence.clients.alert_receivers import (
    AlertSubject,
    CommandReceiver,
    Receiver,
    WebhookReceiver,
    encode_alert_json,
    find_command_fault,
    format_alert_text,
)
from epochfence.engine.process.supervisor import StopFlag
from epochfence.errors import ClusterError, EpochfenceError, UsageError
from epochfence.operations.watch import AlertDispatcher
from epochfence.operations.watch_rejections import RejectionWatcher

_POLL_INTERVAL_S = 0.5


def register(app: typer.Typer) -> None:
    example = "Example: epochfence watch --state watch.json --exec 'echo \"$CALL_TEXT\" | mail -s epochfence on-call'"
    app.command("watch", epilog=example)(watch)


def watch(
    command: Annotated[
        str | None, typer.Option("--exec", metavar="COMMAND", help="Run this shell command for each call.")
    ] = None,
    webhook: Annotated[
        str | None,
        typer.Option(
            metavar="URL",
            envvar="EPOCHFENCE_WEBHOOK",
            show_envvar=False,
            help="Post each call as JSON to this address. Default: $EPOCHFENCE_WEBHOOK.",
        ),
    ] = None,
    state: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="State file, so that a restart repeats no alerts."),
    ] = None,
    once: Annotated[bool, typer.Option("--once", help="Send the alerts that are due now, then exit.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print each call as one line of JSON.")] = False,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
    all_clear: Annotated[
        bool, typer.Option("--all-clear", help="Also notify when an escalated call is undone or kept.")
    ] = False,
) -> None:
    """Send an alert for each escalated call, with its tool, conversation, cause and the command that resolves it.

    Reports the calls that are already escalated, then follows the log until Ctrl-C or SIGTERM, printing one line per
    call. Alerts contain no arguments or results.

    The command of --exec gets the JSON on standard input, and the variables `CALL_ID`, `CALL_DEDUP_KEY`, `CALL_TOOL`,
    `CALL_CONVERSATION`, `CALL_CAUSE`, `CALL_COMMAND` and `CALL_TEXT`. The JSON has the field `text`, which Slack and
    Mattermost show. For Discord, add `/slack` to the address. A command or webhook that fails or takes more than 30
    seconds is retried, so delivery is at least once.

    An all-clear uses the same channels, with `type` and `CALL_TYPE` set to `all_clear` instead of `attention`. With
    --state, it is also sent for calls that ended while no watcher was running.

    A call that is still running or being undone after twice its timeout and a minute, as when no agent runs, raises an
    alert of type `overdue`.

    A misconfigured sender raises an alert of type `rejected_inputs`, with the reason, the sender and the fix. It is
    repeated once an hour while the rejections go on.

    With --once, exits with 1 if an alert could not be delivered. It also ends with an error if the log is moved or
    replaced.
    """
    if all_clear and once and state is None:
        raise UsageError("--all-clear with --once needs --state, which stores the alerts of earlier runs")
    receivers: list[Receiver] = []
    if command is not None:
        if fault := find_command_fault(command):
            raise UsageError(f"--exec {fault}")
        receivers.append(CommandReceiver(command))
    if webhook is not None:
        receivers.append(WebhookReceiver(webhook))
    stdout_only = not receivers
    set_write_error_policy(WriteErrorPolicy.ABORT if stdout_only else WriteErrorPolicy.IGNORE)
    printer = LinePrinter()
    should_stop = StopFlag()
    options = format_portable_options(bootstrap_servers, prefix)

    def print_alert(subject: AlertSubject) -> None:
        if as_json:
            print_json_line(encode_alert_json(subject))
        else:
            printer.print_text(no_wrap(format_alert_text(subject)))
        printer.flush()

    log = open_live_log(bootstrap_servers, prefix, decrypts=False)
    escalated_calls = EscalatedCalls(log)
    alerter = AlertDispatcher(
        escalated_calls,
        [print_alert, *receivers],
        state,
        notify,
        destinations=[command or "", webhook or ""],
        all_clear=all_clear,
        rejections=RejectionWatcher(log),
    )
    if once:
        _require_delivery(alerter.poll(options, should_stop), should_stop)
        return
    notify("watching for calls that need a person")
    while not should_stop():
        try:
            alerter.poll(options, should_stop)
        except ClusterError as error:
            notify(f"cannot read the log, retrying: {error}")
        if stdout_only:
            raise_if_pipe_closed()
        time.sleep(_POLL_INTERVAL_S)


def _require_delivery(undelivered: int, should_stop: StopFlag) -> None:
    if undelivered and should_stop():
        raise typer.Exit(should_stop.exit_code)
    if undelivered:
        raise EpochfenceError(f"undelivered alerts: {undelivered:,}. Check --exec or --webhook, and run it again")
