"""Journals: durable records that keep a restarted client from repeating work. Start with `interfaces.py`."""
