"""Verifies a log by replaying it. Start at `prove` in `verifier.py`."""
