"""epochfence: a fence in front of every tool call that has a durable effect.

The names here are imported at their first use. `epochfence.public.PUBLIC_API` lists all public names.
"""

from typing import TYPE_CHECKING

from epochfence.compat.import_paths import keep_earlier_names
from epochfence.public import import_when_used

if TYPE_CHECKING:
    from epochfence.agents import Fence, NotDone, fenced, is_refusal, this_call
    from epochfence.clients import connect
else:
    _NAMES = {"agents": "Fence NotDone fenced is_refusal this_call", "clients": "connect"}
    __getattr__, __dir__ = import_when_used(__name__, _NAMES)

__all__ = ["Fence", "NotDone", "connect", "fenced", "is_refusal", "this_call"]
__version__ = "0.7.0.dev0"

keep_earlier_names()
