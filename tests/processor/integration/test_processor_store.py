"""A processor whose closed calls lie on disk: killed, without its store, and with one that is damaged or old."""

import shutil
from pathlib import Path

import pytest

from tests.support.logs.load import pouring
from tests.support.servers.cluster import Cluster
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="workers")]


def test_closed_calls_on_disk_outlive_kills_and_whatever_becomes_of_the_disk(
    cluster: Cluster, prefix: str, tmp_path: Path
) -> None:
    stores = tmp_path / "stores"
    with Sandbox(cluster, prefix, tmp_path) as sandbox:
        with (tmp_path / "epochfence.toml").open("a") as settings:
            settings.write(f'store_directory = "{stores}"\n')
        load = sandbox.apply().load(seed=31)
        processor = sandbox.processor()
        store = stores / f"{prefix}@main-0"
        with pouring(load, new_calls=6, pause_s=0.1):
            sandbox.start_through_kills(processor, (200, 500))
            until(lambda: load.total > 1_000, "a thousand events")
        sandbox.finish(load, processor)
        assert processor.stderr.read_text().count("the store ") == 0

        old = tmp_path / "old"
        shutil.copytree(store, old)
        for damage in (lambda: shutil.rmtree(store), lambda: corrupt(store), lambda: put_back(old, store)):
            damage()
            load.wave(10)
            processor.start()
            sandbox.finish(load, processor)


def corrupt(store: Path) -> None:
    """As a disk would that has lost a page."""
    for file in store.glob("MANIFEST-*"):
        file.write_bytes(b"\0" * 64)


def put_back(old: Path, store: Path) -> None:
    shutil.rmtree(store)
    shutil.copytree(old, store)
