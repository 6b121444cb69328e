"""Computes the slow digests of a call's secrets in a thread, before the call is made on the event loop.

A dry run over the arguments finds the texts, so the thread sees none of the caller's objects. A digest that the dry run
misses, such as that of a key, is computed where it is needed.
"""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from epochfence.agents.identity.key_text import KNOWN_DIGESTS, Digests, slow_digest
from epochfence.agents.scope import call_sites
from epochfence.agents.scope.awaiters import running_future
from epochfence.agents.tool_options import FencedTool
from epochfence.agents.values.arguments import Given
from epochfence.agents.values.classes import is_secret
from epochfence.clients.bodies import NoBodyError
from epochfence.system.threads import digest_threads


@contextmanager
def known_digests(digests: Digests) -> Iterator[None]:
    """Within this block, `slow_digest` takes its results from `digests`."""
    token = KNOWN_DIGESTS.set(digests)
    try:
        yield
    finally:
        KNOWN_DIGESTS.reset(token)


async def digests_in_thread(tool: FencedTool, name_in_log: str, arguments: dict[str, Any]) -> Digests:
    """The digests that a call with these arguments stores. A call without secrets does not wait."""
    if not tool.unlogged and not any(map(is_secret, arguments.values())):
        return {}
    site = call_sites.current()
    if _must_start_at_once(tool, site):
        return {}
    call = site.asked[-1].call if site is not None and site.is_asked else None
    asked = call.arguments if call is not None and call.tool is not None and call.tool.name == tool.name else None
    needed: Digests = defaultdict(str)
    try:
        with known_digests(needed):
            Given(tool, {name: value for name, value in arguments.items() if name != "self"}, name_in_log, asked=asked)
    except NoBodyError:
        return {}  # the call itself reports that
    return {pair: await digest_threads.start(partial(slow_digest, *pair)) for pair in needed}


def _must_start_at_once(tool: FencedTool, site: call_sites.CallSite | None) -> bool:
    """Whether a later call on its resource could overtake a waiting call, or its transaction could end without it."""
    if tool.resource is not None:
        return True
    return (
        site is not None and site.transaction is not None and running_future() is not site.transaction.future_of_block
    )
