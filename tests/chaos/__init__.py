"""Faults on three real brokers, and a table of what came of each: `make chaos`."""
