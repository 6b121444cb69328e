"""What `make bench` found, as it stands in docs/performance.md: between two markers, and a plot beside it."""

import statistics
from typing import Any

from bench import plot
from bench.processes import ROOT
from bench.scale import bytes_per_call

PAGE = ROOT / "docs" / "performance.md"
PLOT = ROOT / "docs" / "throughput.svg"
BEGIN, END = "<!-- made by `make bench` -->", "<!-- end of what `make bench` makes -->"
FILE_BEGIN, FILE_END = "<!-- made by `python -m bench.file_log` -->", "<!-- end of the table of a log in a file -->"
_GIB = 1 << 30


def write(found: dict[str, Any]) -> None:
    """Replace what stands between the markers, and draw the plot."""
    _replace(BEGIN, render(found), END)
    write_file(found["file"], found["machine"])
    rows = found["throughput"]
    mixes = dict.fromkeys(row["mix"] for row in rows)
    groups = {_mix_name(mix): [row for row in rows if row["mix"] == mix] for mix in mixes}
    title = "Events a second, exactly once: median, and the line from least to most"
    PLOT.write_text(plot.bars(title, groups), "utf-8")


def write_file(rows: list[dict[str, Any]], machine: dict[str, Any]) -> None:
    """Replace the table of a log in a file. It needs no broker, so it can be measured alone."""
    where = "; ".join(f"{name} {value}" for name, value in machine.items() if name in ("date", "processor", "hot path"))
    text = f"\n{where[:1].upper()}{where[1:]}.\n\n{file_table(rows)}\n"
    _replace(FILE_BEGIN, text, FILE_END)


def _replace(begin: str, text: str, end: str) -> None:
    before, _, rest = PAGE.read_text("utf-8").partition(begin)
    PAGE.write_text(f"{before}{begin}\n{text}{end}{rest.partition(end)[2]}", "utf-8")


def render(found: dict[str, Any]) -> str:
    """Everything between the markers, as Markdown."""
    machine = "; ".join(f"{name} {value}" for name, value in found["machine"].items())
    parts = [
        f"\n{machine[:1].upper()}{machine[1:]}. The whole run took {found['minutes']:.0f} minutes.\n",
        _throughput(found),
        _latency(found),
    ]
    parts += [_stages(found), _parts(found), _scale(found)]
    return "\n".join(parts)


def table(head: list[str], rows: list[list[Any]]) -> str:
    """A table of Markdown."""
    lines = [head, ["---"] * len(head), *rows]
    return "".join(f"| {' | '.join(map(_cell, line))} |\n" for line in lines)


def _cell(value: Any) -> str:
    if value is None:
        return "–"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int):
        return f"{value:,}"
    if isinstance(value, float):
        return f"{value:,.2f}" if abs(value) < 10 else f"{value:,.1f}"
    return str(value)


def _mix_name(mix: str) -> str:
    return "64-byte bodies" if mix == "small" else f"{mix} bodies"


def _throughput(found: dict[str, Any]) -> str:
    rows = [
        [
            _mix_name(row["mix"]),
            row["who"],
            row["events"],
            row["events_per_s"],
            f"{row['least_events_per_s']:,}–{row['most_events_per_s']:,}",
            row["late_events_per_s"],
            row["cpu_us_per_event"],
            row.get("ratio_to_pass_through"),
        ]
        for row in found["throughput"]
    ]
    head = [
        "data",
        "program",
        "events",
        "events/s",
        "lowest–highest",
        "second half",
        "CPU µs/event",
        "share of pass-through",
    ]
    compared, differing = found["agreement"]["compared"], len(found["agreement"]["differences"])
    return (
        "### Throughput\n\n![Events a second](throughput.svg)\n\n"
        + table(head, rows)
        + f"\nEach figure is the median of {found['rounds']} rounds. {_best_ratios(found['throughput'])}"
        + f"The decisions of both were compared field by field for {compared:,} inputs: {differing:,} differ.\n"
    )


def _best_ratios(rows: list[dict[str, Any]]) -> str:
    said = []
    for mix in dict.fromkeys(row["mix"] for row in rows):
        best: dict[str, int] = {}
        for row in rows:
            if row["mix"] == mix:
                name = row["who"].partition(",")[0]
                best[name] = max(best.get(name, 0), row["events_per_s"])
        if {"epochfence", "Kafka Streams"} <= best.keys():
            ratio = best["epochfence"] / best["Kafka Streams"]
            said.append(f"With {_mix_name(mix)} epochfence reaches {ratio:.2f} times the rate of Kafka Streams. ")
    return "".join(said)


def _latency(found: dict[str, Any]) -> str:
    latency = found["latency"]
    names = ("p50", "p99", "p99.9")
    rows = []
    for row in latency["append_to_visible_ms"]:
        times = [row[name] for name in names] if row["keeps_up"] else ["does not keep up", None, None]
        spread = f"{row['least_p50']}–{row['most_p50']}" if row["keeps_up"] else None
        rows.append([row["events_per_s"], row["who"], *times, spread])
    rows.sort(key=lambda row: row[0])
    clients = [
        [what, *(statistics.median(client[key][name] for client in latency["clients"]) for name in names)]
        for what, key in (
            ("from `open` until the tool may run", "open_to_permit_ms"),
            ("from the result until its decision", "result_to_decision_ms"),
        )
    ]
    tools = latency.get("fenced_tool_ms")
    if tools:
        times = (statistics.median(row[name] for row in tools) for name in names)
        clients.append(["for a fenced tool that does nothing, one call at a time", *times])
    return (
        "### Latency\n\nThe time from the sending of an event until a `read_committed` reader has its decision, in ms. "
        "All programs commit at least every 100 ms.\n\n"
        + table(["events/s", "program", "p50", "p99", "p99.9", "p50, lowest–highest"], rows)
        + f"\nEach figure is the median of {latency['rounds']} rounds of {latency['seconds_per_round']:g} s. "
        + "The next table is for a planner at 500 calls/s. It includes the time in the client:\n\n"
        + table(["wait", "p50", "p99", "p99.9"], clients)
    )


def _stages(found: dict[str, Any]) -> str:
    stages = found["stages"]
    names = list(next(iter(stages.values())))
    rows = [[name, *(round(stages[mix][name], 2) for mix in stages)] for name in names]
    head = ["stage", *(f"{_mix_name(mix)}, µs/event" for mix in stages)]
    return (
        "### Where the time goes\n\nThe processor's task alone, with records in memory "
        "(`python -m bench.profile_stages`). *rest* is the total without the other stages.\n\n" + table(head, rows)
    )


def _parts(found: dict[str, Any]) -> str:
    parts = found["parts"]
    events = parts["events"]
    rows = [
        [name, round(cpu / events * 1e6, 2), round(parts["wall_s"][name] / events * 1e6, 2)]
        for name, cpu in sorted(parts["cpu_s"].items(), key=lambda item: -item[1])
    ]
    rows.append(["librdkafka's threads", round(parts["other_threads_cpu_s"] / events * 1e6, 2), None])
    return (
        "A whole run with Kafka (`python -m bench.profile_run`). Measuring adds about 1 µs to each "
        "event.\n\n" + table(["part", "CPU µs/event", "wall µs/event"], rows)
    )


def _scale(found: dict[str, Any]) -> str:
    scale = found["scale"]
    tables = [
        [
            row["calls"],
            ("closed" if row["closed"] else "open") + (", on disk" if row["on_disk"] else ""),
            row["body_bytes"],
            row["first_start_s"],
            row["later_start_s"],
            None if row["resident_bytes"] is None else f"{row['resident_bytes'] / (1 << 20):,.0f} MiB",
            row["events_per_s"],
            row["cpu_us_per_event"],
        ]
        for row in scale["tables"]
    ]
    starts = ["first start, s", "next start, s"]
    head = ["calls in the table", "state", "body bytes", *starts, "memory", "events/s", "CPU µs/event"]
    text = (
        "### Scale\n\nOne worker. A start ends when the processor is `ready`. *On disk* means closed calls in a "
        "[`store_directory`](deploy.md#sizes). The first start fills it, and the column "
        "*memory* is for the next one.\n\n" + table(head, tables)
    )
    text += f"\nMemory of one call with `orphans=REPORT`:\n\n{_bytes_per_call(scale['tables'])}\n"
    for name, title in (("bodies", "body_bytes"), ("partitions", "partitions")):
        rows = [[row[title], row["events"], row["events_per_s"], row["cpu_us_per_event"]] for row in scale[name]]
        text += "\n" + table([title.replace("_", " "), "events", "events/s", "CPU µs/event"], rows)
    starts = ", ".join(f"{_cell(row['ready_s'])} s after {row['decided_events']:,} events" for row in scale["history"])
    return text + f"\nA start after a long history, if most calls are forgotten: {starts}.\n" + _day(scale)


def file_table(rows: list[dict[str, Any]]) -> str:
    """A log in a file."""
    told = [
        [
            row["calls"],
            f"{row['file_bytes'] / (1 << 20):,.0f} MiB",
            row["start_s"],
            row["sync_ms"],
            row["call_ms"]["p50"],
            row["call_ms"]["p99"],
            row["calls_per_s"],
            f"{min(row['rounds_calls_per_s']):,}–{max(row['rounds_calls_per_s']):,}",
            row["after_kill_s"],
            f"{row['memory_bytes'] / (1 << 20):,.0f} MiB",
        ]
        for row in rows
    ]
    times = ["start, s", "sync, ms", "call p50, ms", "p99", "calls/s", "lowest–highest", "call after `kill -9`, s"]
    return table(["calls in the log", "file", *times, "processor's memory"], told)


def _bytes_per_call(rows: list[dict[str, Any]]) -> str:
    kinds = dict.fromkeys((row["closed"], row["body_bytes"]) for row in rows[1:] if not row["on_disk"])
    said = []
    for closed, body_bytes in kinds:
        size = bytes_per_call(rows, closed=closed, body_bytes=body_bytes)
        said.append(f"- {'closed' if closed else 'open'}, with {body_bytes:,} bytes of arguments: {_cell(size)} bytes")
    return "\n".join(said)


def _day(scale: dict[str, Any]) -> str:
    day, disk = scale["day"], scale["disk"]
    memory = "" if day["memory_bytes"] is None else f" Workers need {day['memory_bytes'] / _GIB:,.0f} GiB of memory."
    inputs, decisions, rows = (day[name] / _GIB for name in ("input_bytes", "decision_bytes", "table_bytes"))
    return (
        f"\nOne day of 500 calls/s has {day['calls']:,} calls with 2.9 events each. With 64-byte bodies they need "
        f"{inputs:,.0f} GiB for inputs ({disk['input_bytes_per_call']:,} bytes per call), {decisions:,.0f} GiB for "
        f"decisions ({disk['decision_bytes_per_call']:,}) and {rows:,.0f} GiB for the epoch table "
        f"({disk['table_bytes_per_record']:,}).{memory} With a `retention_ms` below one day, table and memory are "
        "smaller.\n\n"
    )
