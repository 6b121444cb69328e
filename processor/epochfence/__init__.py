"""epochfence: a fence in front of every tool call that has a durable effect.

`Fence`, `fenced` and `connect` are imported at their first use. `epochfence.public.PUBLIC_API` lists all public names.
"""

from typing import TYPE_CHECKING

from epochfence.compat.import_paths import keep_earlier_names
from epochfence.public import import_when_used

if TYPE_CHECKING:
    from epochfence.agents import Fence, fenced
    from epochfence.clients import connect
else:
    __getattr__, __dir__ = import_when_used(__name__, {"agents": "Fence fenced", "clients": "connect"})

__all__ = ["Fence", "connect", "fenced"]
__version__ = "0.6.0.dev0"

keep_earlier_names()
