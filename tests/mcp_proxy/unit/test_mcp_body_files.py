"""A body that is too large for the log stays in a file for as long as a call may need it."""

import asyncio
import json
import os
import time
from contextlib import suppress
from pathlib import Path

import pytest

from epochfence.mcp_proxy.fence.bodies import BodyStore
from epochfence.protocol.admission import Parameters
from epochfence.testing import MemoryCluster, run
from tests.support.mcp_peers.fenced_store import DELETE, LOOKUP, LOST, WRITE_BACK
from tests.support.mcp_peers.in_virtual_time import text
from tests.support.mcp_peers.proxy_harness import (
    WRITE,
    answers,
    raises,
    with_proxy,
    writes_and_answers,
)

LARGE = {"value": "x" * 20_000}
FORTY_DAYS_S = 40 * 86_400


@pytest.fixture
def bodies(tmp_path):
    return BodyStore(tmp_path, 600, "log")


def age(folder, seconds):
    for file in folder.iterdir():
        os.utime(file, (0, file.stat().st_mtime - seconds))


def store(bodies, *calls):
    stored = run(bodies.encode(LARGE))
    for call_id in calls:
        run(bodies.add_references(call_id, None, b"{}", stored))
    return stored


def clean(bodies, unfinished=(), remembered=()):
    """Returns the calls that the log was asked for."""
    asked = []

    async def is_remembered(call_id):
        asked.append(call_id)
        return call_id in remembered

    run(bodies.delete_expired(unfinished.__contains__, is_remembered))
    return asked


@pytest.mark.parametrize(("size", "share", "files"), [(600, 1, 0), (601, 1, 1), (100, 6, 0), (101, 6, 1)])
def test_a_body_goes_into_a_file_above_its_share_of_the_limit(bodies, tmp_path, size, share, files):
    body = {"v": "x" * (size - len('{"v":""}'))}
    assert bodies.decode(run(bodies.encode(body, share))) == body
    assert len(list(tmp_path.iterdir())) == files


def test_another_machine_reads_the_parts_of_up_to_10_000_bytes(bodies, tmp_path):
    small = {"fits": "x" * 9_998, "arguments": {"key": "k"}}
    body = small | {"over": "x" * 9_999, "half": "\ud800", "arguments": {"key": "k", **LARGE}, "content": [LARGE]}
    read = BodyStore(tmp_path / "other", 600).decode(run(bodies.encode(body)))
    assert "does not fit into the log" in read.pop("content")[0]["text"]
    assert read == small


@pytest.mark.parametrize(("reason", "asked"), [("unfinished", ["a", "c"]), ("remembered", ["a", "b"])])
def test_a_shared_file_stays_until_its_last_call_is_forgotten(bodies, tmp_path, reason, asked):
    stored = store(bodies)
    for call_id in "abc":
        run(bodies.add_references(call_id, stored))
        age(tmp_path, FORTY_DAYS_S)
    assert (clean(bodies, **{reason: ["b"]}), bodies.decode(stored)) == (asked, LARGE)
    clean(bodies)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("calls", [[], ["of another log"]])
def test_a_file_without_a_call_in_this_log_stays_for_40_days(bodies, tmp_path, calls, monkeypatch):
    stored = store(BodyStore(tmp_path, 600, "another log"), *calls)
    (tmp_path / "torn.note").touch()
    for file in tmp_path.iterdir():
        os.utime(file, (0, 0))
    monkeypatch.setattr(time, "time", lambda: FORTY_DAYS_S - 1)
    clean(bodies)
    assert bodies.decode(stored) == LARGE
    monkeypatch.setattr(time, "time", lambda: FORTY_DAYS_S + 1)
    clean(bodies)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("step", ["stores", "notes"])
def test_a_file_stays_if_a_new_call_uses_it_during_the_cleanup(bodies, tmp_path, step):
    stored = store(bodies, "a")
    age(tmp_path, 60)

    async def is_remembered(call_id):
        await (bodies.encode(LARGE) if step == "stores" else bodies.add_references(call_id, stored))
        return False

    run(bodies.delete_expired(lambda _: False, is_remembered))
    assert bodies.decode(stored) == LARGE


def test_a_call_goes_on_if_its_note_cannot_be_written(bodies, monkeypatch):
    monkeypatch.setattr(Path, "write_text", raises(OSError("disk full")))
    assert bodies.decode(store(bodies, "a")) == LARGE


def test_a_full_disk_does_not_damage_the_equal_body_of_an_earlier_call(bodies, monkeypatch):
    def write_a_part(file, data):
        file.write_text(data[:10].decode())
        raise OSError("disk full")

    with monkeypatch.context() as patch:
        patch.setattr(Path, "write_bytes", write_a_part)
        with pytest.raises(OSError, match="disk full"):
            store(bodies)
    stored = store(bodies)
    monkeypatch.setattr(Path, "write_bytes", write_a_part)
    with suppress(OSError):
        store(bodies)
    assert bodies.decode(stored) == LARGE


@pytest.mark.parametrize("value", ["../other.json", 7, "0" * 64])
def test_an_answer_with_the_reserved_field_is_not_taken_for_a_file_name(tmp_path, value):
    (tmp_path / "other.json").write_text('{"of": "another file"}')
    bodies, answer = BodyStore(tmp_path / "bodies", 600), {"epochfence/whole": value, "id": 1}
    assert bodies.decode(run(bodies.encode(answer))) == answer
    assert bodies.decode(json.dumps(answer).encode()) == {"id": 1}


@with_proxy
async def test_the_files_of_a_forgotten_call_stay_while_its_rollback_fails(proxy):
    proxy.cluster = MemoryCluster(1, parameters=Parameters(retention_ms=60_000, max_body_bytes=5_000))
    proxy.store["k"] = LARGE["value"]
    await (await proxy.start(WRITE_BACK)).call("put", **WRITE)
    proxy.tools["put"] = answers(text("busy", isError=True))
    await proxy.roll_back()
    await asyncio.sleep(200)
    await proxy.kill()
    await proxy.start(WRITE_BACK)
    await asyncio.sleep(1)
    proxy.tools.clear()
    await asyncio.sleep(310)
    assert proxy.store == {"k": LARGE["value"]}


@with_proxy
async def test_the_files_of_a_lookup_and_of_a_repeated_key_are_tied_to_their_call(proxy):
    proxy.cluster = MemoryCluster(1, parameters=Parameters(max_body_bytes=5_000))
    proxy.tools["put"] = writes_and_answers(LOST)
    client = await proxy.start(DELETE + LOOKUP + 'key = "$.arguments.key"')
    for _ in range(2):
        assert await client.call("put", key="k", **LARGE) == LARGE["value"]
    files = list(proxy.files.bodies.iterdir())
    assert {file.stem for file in files} == {file.stem for file in files if file.suffix}
