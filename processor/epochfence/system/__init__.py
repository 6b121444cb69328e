"""Helpers around Python and the operating system. Nothing here knows of calls or of the log."""

from epochfence.errors import require_posix

require_posix()
