"""A scripted model with the habits of real ones. It knows only its input, like them.

It calls a tool for each wish of the user that it does not read as done. It tries again after a failure, although it is
told not to. It rewords its arguments, except those of a mail, makes several calls at once, and never uses a
tool_call_id twice. It recalls each call that a note names, because a note has no text of a call.
"""

import json
import random
import re
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple
from uuid import uuid4

WISHES = "I would like: "
MAIL_TOOLS = ("mail_with_key", "mail_with_search", "mail")
_MARK = re.compile(r"\(call ([0-9a-f]{8})\)")
_TRIES = 2
_REMARKS = ("as a gift", "gift-wrapped, please", "it is a present", "on my old card")


class ToolCall(NamedTuple):
    id: str
    name: str
    arguments: dict


class Model:
    """The model of one turn. `read` has the texts of the user and of the tools in its newest input."""

    def __init__(self, seed: str, on_first_request: Callable[[], object] = lambda: None) -> None:
        self._on_first_request = on_first_request
        self._chance = random.Random(seed)
        self.read: list[str] = []

    def reply(self, texts: list[str], earlier: list[dict]) -> list[ToolCall]:
        """The next calls, or none at the end of the turn. `earlier`: the arguments of the calls in its input."""
        if not self.read:
            self._on_first_request()
        self.read = texts
        whole, tried = "\n".join(texts), [arguments.get("item") for arguments in earlier]
        if marks := Counter(_MARK.findall(whole)) - Counter(arguments.get("mark") for arguments in earlier):
            return [ToolCall(f"call_{uuid4().hex}", "recall_call", {"mark": mark}) for mark in marks.elements()]
        request = next(text for text in reversed(texts) if text.startswith(WISHES))
        wishes = json.loads(request.splitlines()[0].removeprefix(WISHES))
        left = [
            ToolCall(f"call_{uuid4().hex}", tool, {"row": row, "item": item, "remark": self._remark_for(tool)})
            for tool, row, item in wishes
            if f"added {item if tool in ('add', *MAIL_TOOLS) else f'{item}-b'} " not in whole
            and tried.count(item) < _TRIES
        ]
        return left if self._chance.random() < 0.5 else left[:1]

    def _remark_for(self, tool: str) -> str:
        return "" if tool in MAIL_TOOLS else self._chance.choice(_REMARKS)
