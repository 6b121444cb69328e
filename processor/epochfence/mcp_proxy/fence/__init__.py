"""Gives the calls of fenced tools to the core, finishes or undoes them, and words their ends for the model."""

from epochfence.compat.former_modules import names_of

__getattr__ = names_of(__name__, "proxy_fence")
