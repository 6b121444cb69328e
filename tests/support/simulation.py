"""The set-up that all simulators share, so that a run depends only on its seed."""

import asyncio
import os
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from unittest import mock

from epochfence.clients import planner_call


@contextmanager
def isolated_runner(
    loop_factory: Callable[[], asyncio.AbstractEventLoop], ids: random.Random, abandoned_rights: object
) -> Iterator[asyncio.Runner]:
    """Replace the state of the real process, which simulated processes and consecutive runs would otherwise share."""
    with (
        mock.patch.object(os, "urandom", ids.randbytes),
        mock.patch.object(planner_call, "ABANDONED_START_RIGHTS", abandoned_rights),
        asyncio.Runner(loop_factory=loop_factory) as runner,
    ):
        yield runner
