"""Returns freed memory to the operating system."""

import ctypes
import sys


def trim_heap() -> None:
    """Release librdkafka's freed prefetch buffers. After a large table, glibc would hold on to 100 MB."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None) if sys.platform == "linux" else None
    if trim is not None:
        trim(0)
