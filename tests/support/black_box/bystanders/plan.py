"""Draws the tools and the steps of a seed. A *focus* keeps to a few actions, so that their writes often meet."""

import random
from dataclasses import dataclass, field

from tests.support.black_box.bystanders.limits import Limit
from tests.support.black_box.bystanders.store import OLD_NOTE_IDS, Request
from tests.support.black_box.plan import Crash

TIMEOUT_S = 6
SHORT_SETTLE_S = 4
LONG_SETTLE_S = 60
MAX_DOWN_S = 20
KINDS = {
    "create_note": "create",
    "edit_note": "overwrite",
    "delete_note": "overwrite",
    "create_file": "overwrite",
    "write_file": "overwrite",
    "delete_file": "overwrite",
    "add_members": "overwrite",
    "pay": "idempotent",
    "mail": "irreversible",
}
"""The kind of tool for each action."""
_ACTIONS_BY_FOCUS = {
    "reused ids": ["create_note"],
    "notes": ["create_note", "edit_note", "edit_note", "delete_note"],
    "files": ["create_file", "write_file", "write_file", "delete_file"],
    "names": ["create_file", "create_file", "delete_file"],
    "sets": ["add_members"],
    "no undo": ["pay", "mail", "create_note"],
    "queues": ["create_note", "write_file"],
    "impatient callers": ["create_note", "write_file"],
    "all": list(KINDS),
}
_FATES = ["request lost", "answer lost", "late request", "late result", "late result", "503", "503 after the write"]
_UNDO_FATES = ["request lost", "answer lost", "late request", "slow", "409", "409", "503", "503 not found"]


@dataclass
class Tool:
    action: str
    decorator: str
    """The name of `fenced`, or of the decorator for its kind."""
    deferred: bool | None
    sets_settle: bool
    answers_early: bool
    """Whether the backend answers 202 and queues the write."""
    cancels: bool
    """Whether the undo first cancels a queued write."""
    undo: str | None
    """A function of `undos`."""
    has_failed: bool
    error_form: str | None
    """How it returns an error: as a "text", a "mapping", a "detail" or "False". With None it raises."""
    undo_returns: bool
    """Whether the undo returns the backend's last answer: an error, or the record that it has restored."""

    @property
    def has_before(self):
        return KINDS[self.action] == "overwrite" and self.undo != "delete_by_name"

    @property
    def rechecks(self):
        return self.has_before and not self.is_deferred

    @property
    def is_deferred(self):
        if self.deferred is not None:
            return self.deferred
        return self.sets_settle and not self.has_before


@dataclass
class Step:
    """`kind`: "call", "outsider", "rollback", "undo" or "transaction". Those of one conversation never overlap."""

    kind: str
    conversation: str
    pause_s: float
    replica: int
    overlaps: bool
    """Whether the next step begins without waiting for this one."""
    request: Request | None = None
    takes_new_note: bool = False
    """Whether the request goes to the newest note that it may take, and not to its own `path`."""
    fates: list = field(default_factory=list)
    """Of the call's requests, in turn. Further ones are healthy."""
    undo_fates: list = field(default_factory=list)
    repeats: int = 0
    """How often the model asks again for a keyed call."""
    position: int = 0
    """Which standing call a single undo takes, counted from the newest."""
    patience_s: float | None = None
    """How long the caller waits for a rollback or an undo."""
    calls: list = field(default_factory=list)
    """The steps in a transaction, whose block then raises."""


class Plan:
    def __init__(self, seed, let_in=()):
        self._chance = chance = random.Random(f"bystanders {seed}")
        self.seed = seed
        self._let_in = set(let_in)
        self._focus = chance.choice(list(_ACTIONS_BY_FOCUS))
        is_impatient = self._focus == "impatient callers"
        self.is_calm = not is_impatient and chance.random() < 0.35
        self._fault_rate = 0 if self.is_calm else chance.choice([0, 0, 0.25] if is_impatient else [0, 0.25, 0.5])
        self.crashes = [[self._draw_crash()] if chance.random() < self._fault_rate / 2 else [] for _ in range(2)]
        self.has_faults = self._fault_rate > 0
        self.settle_s = LONG_SETTLE_S if is_impatient or chance.random() < 0.35 else SHORT_SETTLE_S
        self.wait_timeout_s = 2 if is_impatient or (not self.is_calm and chance.random() < 0.5) else 1_000
        self._conflict = chance.choice([(409, "already exists"), (422, "already exists"), (409, "Conflict")])
        self.has_error_as_data = chance.random() < 0.2
        """Whether the old file has `"status": 503`."""
        self.tools = {action: self._draw_tool(action) for action in dict.fromkeys(_ACTIONS_BY_FOCUS[self._focus])}
        self.steps = []
        self.writes = []
        """The steps that have a request, also those in transactions."""
        for _ in range(chance.choice([1, 2, 2, 3])):
            self._draw_episode()
        overwrites = [action for action, tool in self.tools.items() if tool.has_before]
        if overwrites and chance.random() < 0.5:
            self._draw_edited_episode(overwrites)

    def leaves_out(self, limit):
        return limit not in self._let_in

    def name_conflict(self, request):
        """The status and the reason with which the backend refuses a name that exists."""
        status, reason = self._conflict
        if not self.tools["create_file"].has_before and self.leaves_out(Limit.NAME_WITHOUT_BEFORE):
            reason = "already exists"
        return status, f"{request.path}: {reason}"

    def settle_s_of(self, tool):
        """At most the tool's `settle`."""
        return self.settle_s if tool.sets_settle else SHORT_SETTLE_S

    def _draw_crash(self):
        down_s = self._chance.choice([0.5, 4, MAX_DOWN_S])
        return Crash(None, self._chance.randrange(3, 50), down_s)

    def _draw_tool(self, action):
        chance = self._chance
        undo = chance.choice(_list_undos(action))
        may_queue = action in ("create_note", "write_file", "edit_note", "add_members")
        is_likely = self._focus == "queues" or (self._focus, action) == ("impatient callers", "create_note")
        answers_early = may_queue and chance.random() < (0.9 if is_likely else 0.2)
        uses_decorator = undo != "delete_by_name" and chance.random() < 0.5
        deferred = chance.choice([True, None] if answers_early else [False, False, None, None, True])
        if uses_decorator and deferred is None:
            deferred = answers_early
        has_failed = chance.random() < 0.7
        forms = [None, "text", "mapping", "detail", "False"]
        tool = Tool(
            action,
            f"fenced_{KINDS[action]}" if uses_decorator else "fenced",
            deferred=deferred if undo else None,
            sets_settle=bool(answers_early or deferred) or chance.random() < 0.8,
            answers_early=answers_early,
            cancels=answers_early and chance.random() < 0.5,
            undo=undo,
            has_failed=has_failed,
            error_form=chance.choice(forms) if has_failed else None,
            undo_returns=chance.random() < 0.5,
        )
        if answers_early and tool.has_before:
            tool.deferred = True if self.leaves_out(Limit.UNDECLARED_202) else None
        if undo == "delete_by_id" and (tool.is_deferred or self.has_faults) and self.leaves_out(Limit.UNCHECKED_ID):
            tool.undo = "delete_note"
        if (undo, tool.error_form) == ("delete_by_name", "False") and self.leaves_out(Limit.NAME_WITHOUT_BEFORE):
            tool.error_form = "text"
        reads_error = self.has_error_as_data and action.endswith("_file") and tool.has_before
        if reads_error and self.leaves_out(Limit.ERROR_AS_OLD_STATE):
            tool.has_failed, tool.error_form = False, None
        return tool

    def _draw_episode(self):
        """Some calls, perhaps their rollback, and then the writes that a stray undo would hit."""
        chance = self._chance
        conversation = chance.choice("aab")
        count = chance.choice([1, 2, 2, 3])
        if self._focus == "impatient callers" and chance.random() < 0.7:
            self.steps.append(self._draw_transaction(conversation, count + 1))
            self.steps.append(self._draw_write(conversation, outsider_share=0.8, actions=["write_file"]))
        elif self._focus == "notes" and chance.random() < 0.4:
            for action in ("create_note", "edit_note"):
                self.steps.append(self._draw_write(conversation, outsider_share=0, actions=[action]))
            self.steps += [self._draw_undo("undo", conversation) for _ in range(2)]
        elif self._focus != "no undo" and chance.random() < 0.2:
            self.steps.append(self._draw_transaction(conversation, count))
        else:
            for _ in range(count):
                writer = conversation if chance.random() < 0.85 else "c"
                self.steps.append(self._draw_write(writer, outsider_share=0.15))
            kinds = chance.choice([[], ["rollback"], ["rollback"], ["undo"], ["undo"] * count])
            self.steps += [self._draw_undo(kind, conversation) for kind in kinds]
        for _ in range(chance.choice([0, 1, 1, 2])):
            self.steps.append(self._draw_write(chance.choice("abc"), outsider_share=0.6))

    def _draw_edited_episode(self, overwrites):
        """Some overwrites, an edit of one's record by the outsider, perhaps a further call, and their rollback."""
        chance = self._chance
        calls = [self._draw_write("d", outsider_share=0, actions=overwrites) for _ in range(chance.choice([1, 1, 2]))]
        edited = chance.choice(calls).request
        edit = self._draw_write("d", outsider_share=1, actions=[edited.action])
        if edit.request.action != "create_note":
            edit.request = edit.request._replace(path=edited.path, names=edited.names[:1])
        edit.takes_new_note = False
        later_calls = [self._draw_write("d", outsider_share=0, actions=overwrites)] if chance.random() < 0.3 else []
        self.steps += [*calls, edit, *later_calls, self._draw_undo("rollback", "d")]

    def _draw_transaction(self, conversation, count):
        step = self._draw_step("transaction", conversation)
        actions = [action for action in _ACTIONS_BY_FOCUS[self._focus] if self.tools[action].undo]
        step.calls = [self._draw_write(conversation, outsider_share=0, actions=actions) for _ in range(count)]
        return step

    def _draw_undo(self, kind, conversation):
        step = self._draw_step(kind, conversation)
        step.position = self._chance.choice([0, 0, 0, 1])
        step.patience_s = None if self.is_calm else self._chance.choice([None, 1, 3])
        return step

    def _draw_step(self, kind, conversation):
        chance = self._chance
        pause_s = chance.choice([0, 0, 0, 0, 0.5, 0.5, 2, 5, 15, 200])
        overlaps = not self.is_calm and chance.random() < 0.25
        return Step(kind, conversation, pause_s, chance.randrange(2), overlaps)

    def _draw_write(self, conversation, outsider_share, actions=None):
        chance = self._chance
        action = chance.choice(actions or _ACTIONS_BY_FOCUS[self._focus])
        if action not in ("pay", "mail") and chance.random() < outsider_share:
            step = self._draw_step("outsider", "")
            action = chance.choice(_list_outside_actions(action))
        else:
            step = self._draw_step("call", conversation)
            step.fates = self._draw_fates(_FATES)
            step.undo_fates = self._draw_undo_fates(self.tools[action])
            step.repeats = chance.choice([0, 1, 2]) if action in ("pay", "mail") and not self.is_calm else 0
        step.request = self._draw_request(action, f"write {len(self.writes)}", step.kind)
        step.takes_new_note = action in ("edit_note", "delete_note") and chance.random() < 0.7
        self.writes.append(step)
        return step

    def _draw_fates(self, fates):
        drawn = []
        while len(drawn) < 3 and self._chance.random() < self._fault_rate:
            drawn.append(self._chance.choice(fates))
        return drawn

    def _draw_undo_fates(self, tool):
        fates = self._draw_fates(_UNDO_FATES)
        if fates == ["409"] and self._chance.random() < 0.3:
            fates *= 8  # enough for an escalation
        if tool.action == "create_note":
            fates = [fate for fate in fates if fate != "late request"]
            if self.has_faults and not self.leaves_out(Limit.LATE_DELETE_BY_ID):
                fates.insert(0, "late request")
        return fates

    def _draw_request(self, action, text, kind):
        chance = self._chance
        if action.endswith("_members"):
            names = chance.sample(["ada", "bob", "eve"], chance.choice([1, 2]))
            return Request(action, text, team="red", names=tuple(names))
        if action.endswith("_file"):
            path = chance.choice(["old.md", "new.md"])
            is_by_name = kind == "call" and self.tools[action].undo == "delete_by_name"
            if is_by_name and any(self.crashes) and self.leaves_out(Limit.NAME_WITHOUT_BEFORE):
                path = f"{text}.md"
            return Request(action, text, path)
        if action in ("edit_note", "delete_note"):
            note_id = chance.choice(OLD_NOTE_IDS[1:])
            if action == "delete_note" and self.leaves_out(Limit.UNCHECKED_EDIT):
                note_id = OLD_NOTE_IDS[1]  # an id is reused only if no higher one is left
            return Request(action, text, note_id)
        return Request(action, text)

    def __str__(self):
        listed = ("tools", "steps", "writes")
        traits = {name: value for name, value in vars(self).items() if name[0] != "_" and name not in listed}
        return "\n".join(map(str, [traits, *self.tools.values(), *self.steps]))


def _list_undos(action):
    return {
        "create_note": ["delete_note", "delete_ticket", "delete_by_id", "delete_by_id"],
        "create_file": ["restore_file", "restore_page", "delete_by_name", "delete_by_name"],
        "write_file": ["restore_file", "restore_page"],
        "delete_file": ["restore_file", "restore_page"],
        "edit_note": ["restore_file"],
        "delete_note": ["restore_file"],
        "add_members": ["remove_added"],
        "pay": [None],
        "mail": [None],
    }[action]


def _list_outside_actions(action):
    """The outsider's actions on the data of a tool's action."""
    if action.endswith("_note"):
        return ["create_note", "create_note", "delete_note", action]
    if action.endswith("_file"):
        return ["write_file", "write_file", "delete_file"]
    return ["add_members", "remove_members"]
