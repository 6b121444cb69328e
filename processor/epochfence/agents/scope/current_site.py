"""Keep the current `CallSite`, which describes the code around a tool call, in a context variable.

The variable alone is not reliable, because a generator shares its context with its consumer:

    def stream():
        with fence.transaction("trip"):
            yield book_flight()

    for _ in stream():
        send_email()  # the variable still holds the transaction, but this call is not part of it

So read it through `get_current_site`, which checks that the caller is really inside each `with` block.
"""

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar

from epochfence.agents.scope.block_coverage import BlockExtent, walk_stack
from epochfence.agents.scope.site import CallSite
from epochfence.agents.tool_options import FenceInterface

CURRENT_SITE: ContextVar[CallSite | None] = ContextVar("epochfence_place", default=None)

IS_IN_UNDO: ContextVar[bool] = ContextVar("epochfence_undo", default=False)
"""Whether the running code is a tool's undo callback."""

SITE_FINDERS: list[Callable[[FenceInterface], CallSite | None]] = []
"""Fallbacks that adapters register to find the site when a tool runs outside their hooks, as in a worker."""


class _EnteredSite:
    def __init__(self, site: CallSite) -> None:
        self._site = site

    def __enter__(self) -> None:
        self._token = CURRENT_SITE.set(self._site)

    def __exit__(self, *_: object) -> None:
        CURRENT_SITE.reset(self._token)


def enter_site(site: CallSite) -> AbstractContextManager[None]:
    return _EnteredSite(site)


class OpenBlock:
    """Makes `site` current until `close`, for a `with fence.step(…)` or `with fence.transaction(…)` block."""

    def __init__(self, site: CallSite, parent_site: CallSite | None, extent: BlockExtent) -> None:
        self.extent = extent
        self.site: CallSite | None = site._replace(blocks=(*site.blocks, (extent, parent_site)))
        self._token = CURRENT_SITE.set(self.site)
        if self.extent.generator is not None:
            _GENERATOR_BLOCKS.append(self)

    def encloses(self, site: CallSite | None) -> bool:
        return site is not None and any(extent is self.extent for extent, _ in site.blocks)

    def close(self) -> None:
        """Close the block, possibly from a different context than the one that opened it."""
        # A generator may close its block while its consumer is in another block, whose site must not be reset.
        is_same_context = self.extent.generator is None or self.encloses(CURRENT_SITE.get())
        if is_same_context:
            try:
                CURRENT_SITE.reset(self._token)
            except ValueError:  # the token belongs to another context
                is_same_context = False
        if self.extent.generator is not None:
            _GENERATOR_BLOCKS.remove(self)
        self.extent.end(is_same_context=is_same_context)
        self.site = None


_GENERATOR_BLOCKS: list[OpenBlock] = []


def get_current_site() -> CallSite | None:
    """Return the innermost site that really encloses the running code."""
    site = CURRENT_SITE.get()
    if _GENERATOR_BLOCKS:
        site = _find_generator_site(site)
    if site is None:
        return None
    for extent, outside_site in site.blocks:  # outermost first
        if extent.is_caller_outside():
            return outside_site
    return site


def _find_generator_site(site: CallSite | None) -> CallSite | None:
    """Find a generator's block via the call stack, since a streaming response may resume it in another context."""
    newest_first = _GENERATOR_BLOCKS[::-1]
    for frame in walk_stack(sys._getframe()):
        for open_block in newest_first:
            if open_block.extent.generator is frame:
                return site if open_block.encloses(site) else open_block.site
    return site


def get_parent_site() -> CallSite | None:
    """Return the parent site for a new block, skipping a committed transaction that this task has outlived."""
    site = get_current_site()
    if site is None:
        return None
    for extent, outside_site in site.blocks:  # outermost first
        if extent.is_committed:
            return outside_site
    return site


def enter_fallback_site(fence: FenceInterface) -> AbstractContextManager[None]:
    """If there is no current site, enter the first one that SITE_FINDERS supply."""
    site = None
    if not get_current_site():
        site = next(filter(None, (find(fence) for find in SITE_FINDERS)), None)
    return nullcontext() if site is None else enter_site(site)
