"""Makes the vectors: `python -m tests.vectors.make` writes them, with `--check` it only says whether they differ.

Nothing here reads a clock or chance: the files are the same on every machine and every day.
"""

import hashlib
import json
import sys
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Any

from epochfence.protocol.admission import Parameters
from epochfence.protocol.vocabulary import RULES_VERSION, Outcome
from epochfence.simulation.jsonl_fold import LineFold
from epochfence.simulation.traces import ALL_TRACES
from epochfence.wire.codec import get_frame
from epochfence.wire.jsonl import encode_decision_line, to_json
from epochfence.wire.routing import partition_for_key
from epochfence.wire.schemas import EVENT_SCHEMAS
from tests.vectors import FOLDER
from tests.vectors.logs import all_logs
from tests.vectors.recorder import PARTITION_COUNTS
from tests.vectors.seals import all_seals
from tests.vectors.values import FULL, all_values, encoded

KEYS = 1000
BAD_LINES = (
    "",
    "not JSON",
    "[]",
    '{"type": "decision"}',
    '{"type": "timeout", "call_id": "7", "epoch": 1.5}',
    '{"type": "timeout", "call_id": "7", "epoch": true}',
    '{"type": "timeout", "call_id": "7", "epoch": 9223372036854775808}',
    '{"type": "timeout", "call_id": "7", "epoch": 1, "epoch": 1}',
    '{"type": "timeout", "call_id": null, "epoch": 1}',
    '{"type": "timeout", "call_id": "7", "epoch": 1, "cause": "dead line"}',
    '{"type": "timeout", "call_id": "7", "epoch": 1, "cause": "UNRECOGNIZED"}',
    '{"type": "timeout", "call_id": "7", "epoch": 1, "why": ""}',
    '{"type": "timeout", "call_id": "\\ud800", "epoch": 1}',
    '{"type": "result", "call_id": "7", "epoch": 1, "payload": "x"}',
    '{"type": "result", "call_id": "7", "epoch": 1, "outcome": "SUCCESS", "payload": {"base64": "eA"}}',
    '{"type": "result", "call_id": "7", "epoch": 1, "outcome": "SUCCESS", "payload": {"base64": "eB=="}}',
    '{"type": "tool_call", "call_id": "7", "timeout_ms": 1000}',
)
"""Lines that are no events in the JSON form, each for a reason of its own."""


def files() -> Iterator[tuple[str, str]]:
    """The name of each file and what is in it."""
    yield "schemas.json", _pretty({name: get_frame(name).hex() for name in FULL})
    yield "keys.jsonl", _lines(_keys())
    yield "values.jsonl", _lines(_values())
    yield "fold.jsonl", _lines(_folds())
    yield "seal.jsonl", _lines(all_seals())
    for recorder in all_logs():
        yield f"logs/{recorder.name}.json", _one_record_on_a_line(recorder.as_json())


def _keys() -> Iterator[dict[str, Any]]:
    """Keys of every length up to 96, ids and plain bytes in turn."""
    for number in range(KEYS):
        length = number % 97
        noise = b"".join(hashlib.sha256(f"{number}/{part}".encode()).digest() for part in range(3))[:length]
        key = noise if number % 2 else f"call-{number}-№".encode()
        partitions = {str(count): partition_for_key(key, count) for count in PARTITION_COUNTS}
        yield {"key": key.hex(), "partitions": partitions}


def _values() -> Iterator[dict[str, Any]]:
    events = set(EVENT_SCHEMAS.values())
    for value in all_values():
        data = to_json(value.value)
        unrecognized = value.schema in events and str(Outcome.UNRECOGNIZED) in data.values()
        yield {
            "schema": value.schema,
            "what": value.what,
            "value": data,
            "bytes": encoded(value).hex(),
            "undecodable": unrecognized,
        }


def _folds() -> Iterator[dict[str, Any]]:
    stories = [(trace.name, [line.decode() for line in trace.lines]) for trace in ALL_TRACES]
    stories.append(("lines_that_are_no_events", list(BAD_LINES)))
    for rules_version, (name, lines) in product(range(1, RULES_VERSION + 1), stories):
        fold = LineFold(Parameters(rules_version=rules_version))
        decided = [
            json.loads(encode_decision_line(fold.decide(line.encode()), include_timestamp=False)) for line in lines
        ]
        yield {"name": name, "rules_version": rules_version, "lines": lines, "decisions": decided}


def _pretty(data: Any) -> str:
    return json.dumps(data, ensure_ascii=False, indent=1) + "\n"


def _one_record_on_a_line(log: dict[str, Any]) -> str:
    """A log as JSON. Its head, each record and the end of each transaction take one line."""

    def rest(whole: dict[str, Any], left_out: str) -> str:
        return json.dumps({name: value for name, value in whole.items() if name != left_out}, ensure_ascii=False)[1:-1]

    def transaction(one: dict[str, Any]) -> str:
        records = ",\n  ".join(json.dumps(record, ensure_ascii=False) for record in one["records"])
        return f' {{"records": [\n  {records}\n ], {rest(one, "records")}}}'

    transactions = ",\n".join(map(transaction, log["transactions"]))
    return f'{{{rest(log, "transactions")}, "transactions": [\n{transactions}\n]}}\n'


def _lines(items: Iterator[dict[str, Any]]) -> str:
    return "".join(json.dumps(item, ensure_ascii=False) + "\n" for item in items)


def main() -> int:
    """Write what differs; with `--check` only name it. The exit code is 1 where it was named."""
    check = sys.argv[1:] == ["--check"]
    made = dict(files())
    stale = {str(path.relative_to(FOLDER)) for path in (FOLDER / "logs").glob("*.json")} - made.keys()
    changed = [name for name, text in made.items() if not _is(FOLDER / name, text)]
    for name in [*changed, *sorted(stale)]:
        print(f"{'differs' if check else 'wrote' if name in made else 'removed'}: {name}")
    if check:
        return int(bool(changed or stale))
    for name in changed:
        (FOLDER / name).parent.mkdir(exist_ok=True)
        (FOLDER / name).write_text(made[name], "utf-8")
    for name in stale:
        (FOLDER / name).unlink()
    return 0


def _is(path: Path, text: str) -> bool:
    return path.exists() and path.read_text("utf-8") == text


if __name__ == "__main__":
    sys.exit(main())
