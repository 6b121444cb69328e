"""Fixtures for the tests of the call runtime."""

import pytest


@pytest.fixture
def final_reports(monkeypatch):
    """Let `rollback` wait through an escalation, to see the report with which its background work ends."""
    monkeypatch.setattr("epochfence.calls.rollback.rollbacks._Stall.update", lambda *_: None)
