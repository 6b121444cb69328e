"""Carries messages between a client and its server: over stdio, to a URL, and from clients behind `--listen`."""

from epochfence.compat.former_modules import names_of

__getattr__ = names_of(__name__, "messages")
