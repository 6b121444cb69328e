"""Taking back, one request at a time and without a log. It shares no code with the product."""

from dataclasses import dataclass, field

ORIGINAL_CALLER = "opener"


@dataclass(eq=False)
class Call:
    kind: str
    name: str
    conversation: str
    outer: "Call | None"
    holders: set = field(default_factory=lambda: {ORIGINAL_CALLER})
    is_gone: bool = False


class Model:
    def __init__(self):
        self.calls = []

    def make(self, block, conversation, outer=None):
        for kind, name, inner in block:
            same = [call for call in self.calls if (call.kind, call.name, call.is_gone) == ("keyed", name, False)]
            if not same:
                self.calls.append(call := Call(kind, name, conversation, outer))
                self.make(inner, conversation, call)
                if kind == "failing":
                    self._go(call)
            elif outer is not None and (outer is not same[0].outer or ORIGINAL_CALLER not in same[0].holders):
                same[0].holders.add(outer)
            elif outer is None and conversation != same[0].conversation:
                same[0].holders.add(conversation)

    def _release(self, call, holder):
        call.holders.discard(holder)
        if not call.holders:
            self._go(call)

    def _go(self, call):
        if not call.is_gone:
            call.is_gone = True
            for other in self.calls:
                self._release(other, ORIGINAL_CALLER if other.outer is call else None)
                self._release(other, call)

    def _is_part_of_a_keyed_call(self, call):
        outer = call.outer
        return bool(outer) and not outer.is_gone and (outer.kind == "keyed" or self._is_part_of_a_keyed_call(outer))

    def undo(self, call):
        """Returns the calls that were asked for."""
        if not self._is_part_of_a_keyed_call(call):
            self._go(call)
        return [call]

    def roll_back(self, conversation, after=None):
        """Returns the calls that were asked for."""
        later = self.calls[self.calls.index(after) + 1 :] if after else self.calls
        spared = {after} - {None}
        for call in later:
            spared |= {call} if call.outer in spared else set()
        chosen = [call for call in later if call.conversation == conversation and call not in spared]
        for call in chosen:
            if not self._is_part_of_a_keyed_call(call):
                self._release(call, ORIGINAL_CALLER)
        for call in [call for call in self.calls if conversation in call.holders and not call.is_gone]:
            self._release(call, conversation)
        return chosen
