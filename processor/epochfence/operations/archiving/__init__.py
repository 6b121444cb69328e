"""Moves old records from a log to a directory, for `epochfence archive`."""
