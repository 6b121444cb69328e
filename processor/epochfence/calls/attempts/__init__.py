"""Runs the tool of an open call. An *attempt* is one start of that tool."""
