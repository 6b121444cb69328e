"""Generic asyncio, threading and operating system utilities, independent of calls and the log."""

from epochfence.errors import require_posix

require_posix()
