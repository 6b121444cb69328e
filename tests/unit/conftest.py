"""Keeps the garbage collector cheap in a process that runs thousands of tests."""

import gc

import pytest


@pytest.fixture(autouse=True, scope="module")
def cheap_garbage_collection():
    """Skip what earlier test files have imported and cached. A collection of all that takes a second."""
    gc.collect()
    gc.freeze()
    usual = gc.get_threshold()
    gc.set_threshold(20_000)
    yield
    gc.set_threshold(*usual)
