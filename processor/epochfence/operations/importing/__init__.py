"""Restores an export into an empty log, for `epochfence import`."""
