"""How long a chat turn takes, with and without a fence, on a file and on Kafka.

python -m bench turn
"""

import json
from typing import Any

from bench.calls.client_latency import quantiles
from bench.harness import machine
from bench.harness.contestants import ours
from bench.harness.processes import json_from, running
from bench.harness.report import Cell, table
from bench.harness.stage import new_stage
from bench.processor.latency import WARM_BROKER

UNFENCED = "unfenced"
WITH_IDS = "with ids"
CALL = "a fenced call alone"
CHAT_TURNS = 10
_CHATS_IN_A_ROUND = 10
_LONG_CHAT_CALLS = 300


def _measure(connection: dict[str, str], chats: int, earlier_calls: int) -> Any:
    parameters = {"connection": connection, "chats": chats, "earlier_calls": earlier_calls}
    return json_from("bench.turns.timed_chats", json.dumps(parameters))


def _p50_and_p99(took_s: list[float]) -> list[Cell]:
    return [quantiles(took_s)[name] if took_s else None for name in ("p50", "p99")]


def _long_chats(measured: dict[str, dict[str, float]], earlier_calls: int) -> str:
    head = [f"LangChain after {earlier_calls} calls", "agent's CPU unfenced, ms", "fenced on a file, ratio"]
    rows: list[list[Cell]] = [
        [name, 1000 * cpu_s[UNFENCED], cpu_s[WITH_IDS] / cpu_s[UNFENCED]] for name, cpu_s in measured.items()
    ]
    return table(head, rows)


def section(rounds: int, few: bool) -> str | None:
    """For the page. The rounds are pooled, because a p99 needs many turns. None on a busy machine."""
    chats = rounds * (1 if few else _CHATS_IN_A_ROUND)
    earlier_calls = 3 if few else _LONG_CHAT_CALLS
    bootstrap, directory = WARM_BROKER.get(few)
    stage = new_stage("turn", bootstrap)
    busy = [machine.busy_share()]
    with running("processor", ours(1).command(stage, directory), directory):
        on_kafka = _measure({"bootstrap_servers": bootstrap, "topic_prefix": stage.prefix}, chats, 0)
    busy.append(machine.busy_share())
    on_file = _measure({"log": f"file:{directory}/{stage.prefix}log"}, chats, earlier_calls)
    if not few and not machine.was_quiet(busy):
        return None

    rows: list[list[Cell]] = []
    for log, measured in (("file", on_file), ("Kafka", on_kafka)):
        for name, (without_call, with_call) in measured["took_s"].items():
            row_log = "none" if name.endswith(UNFENCED) else log
            if row_log != "none" or measured is on_file:
                rows.append([row_log, name, *_p50_and_p99(without_call), *_p50_and_p99(with_call)])
    rows.sort(key=lambda row: row[0] != "none")
    head = ["log", "program", "no call: p50, ms", "p99", "one call: p50, ms", "p99"]
    return (
        f"{table(head, rows)}\n{_long_chats(on_file['cpu_s'], earlier_calls)}\n"
        f"{chats * CHAT_TURNS // 2} samples for each p50 and p99, in chats of {CHAT_TURNS} turns. "
        f"{machine.conditions(busy)}"
    )
