"""Detect that nobody reads a pipe or socket any more, on Linux and macOS."""

import select


def poll_events(descriptor: int, mask: int, timeout_ms: int = 0) -> int:
    poll = select.poll()
    poll.register(descriptor, mask)
    return next((events for _, events in poll.poll(timeout_ms)), 0)


def is_reader_gone(descriptor: int) -> bool:
    """macOS watches the write side only if asked for POLLOUT. Other masks miss a hangup, or report a half-close."""
    return bool(poll_events(descriptor, select.POLLOUT) & (select.POLLERR | select.POLLHUP))
