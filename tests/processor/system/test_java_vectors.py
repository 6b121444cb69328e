"""A client in another language is held to the vectors: Apache's own Avro and partitioner, in Java."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

from tests.support.processes.java_program import SCHEMAS, VECTORS, run


def test_java_reads_and_writes_the_bytes_of_the_vectors() -> None:
    done = run("Vectors", str(SCHEMAS), str(VECTORS))
    assert done.returncode == 0, done.stderr[-3000:]
    compared = json.loads(done.stdout)
    values = sum(1 for _ in (VECTORS / "values.jsonl").open())
    assert compared["header"] == 7
    assert compared["partition"] >= 3 * 1000
    assert compared["read and written again"] == compared["written from JSON"] > values
    assert compared["seal"] == sum(1 for _ in (VECTORS / "seal.jsonl").open())
    assert compared["chain"] >= 2 * len(list((VECTORS / "logs").glob("*.json")))


def test_java_names_what_differs(tmp_path: Path) -> None:
    """One value, one key, one decision that counts and one link of a chain are not what they were."""
    for name in ("schemas.json", "values.jsonl", "keys.jsonl", "seal.jsonl"):
        shutil.copy(VECTORS / name, tmp_path)
    (tmp_path / "logs").mkdir()
    values = (tmp_path / "values.jsonl").read_text().splitlines()
    value = json.loads(values[0])
    value["value"]["tool"] += "!"
    (tmp_path / "values.jsonl").write_text(json.dumps(value) + "\n")
    key = json.loads((tmp_path / "keys.jsonl").read_text().splitlines()[0])
    key["partitions"]["12"] += 1
    (tmp_path / "keys.jsonl").write_text(json.dumps(key) + "\n")
    seal = json.loads((tmp_path / "seal.jsonl").read_text().splitlines()[0])
    seal["counts"].pop()
    (tmp_path / "seal.jsonl").write_text(json.dumps(seal) + "\n")
    log = json.loads((VECTORS / "logs" / "happy_success.json").read_text())
    log["transactions"][0]["chain"]["inputs"] = "00" * 32
    (tmp_path / "logs" / "happy_success.json").write_text(json.dumps(log))
    done = run("Vectors", str(SCHEMAS), str(tmp_path))
    assert done.returncode == 1
    differs = [line.split(" of ")[0] for line in done.stderr.splitlines()]
    assert differs == ["partition", "written from JSON", "seal", "chain"]
