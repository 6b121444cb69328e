"""What a conversation was told about each call. Like a model, it reads the fence's sentences."""

DONE, ABSENT, PENDING = "done", "absent", "pending"

_MEANINGS = (
    ("is being undone automatically", ABSENT),
    ("is being undone", PENDING),
    ("has been undone", ABSENT),
    ("no effect", ABSENT),
    ("did nothing", ABSENT),
    ("operator", PENDING),
    ("is still under way", PENDING),
    ("is not known", PENDING),
    ("is done now", DONE),
    ("was done", DONE),
)


class History:
    def __init__(self, name, trace):
        self.name = name
        self._trace = trace
        self.bookmark = None
        self.beliefs = {}
        """By call_id."""
        self.texts = {}
        """The newest sentence about each call."""
        self.answered = set()
        """The tool_call_ids whose outcomes the history has."""
        self.held = set()
        """The calls of its committed transactions, until it asks for a rollback."""

    def read(self, call_id, sentence):
        self._trace(f"{self.name} reads of {call_id}: {sentence}")
        meanings = [meaning for words, meaning in _MEANINGS if words in sentence]
        assert meanings, f"an unknown sentence: {sentence}"
        self.beliefs[call_id] = meanings[0]
        self.texts[call_id] = sentence

    def read_outcome(self, outcome):
        """Read a record, a NotDone, or None for a refusal."""
        if isinstance(outcome, dict):
            self.read(outcome["call"], "it was done")
        elif outcome is not None and outcome.outcome is not None:
            self.read(outcome.outcome.call_id, str(outcome))

    def read_missed(self, missed):
        self.bookmark = missed.bookmark
        for call in missed.calls:
            self.read(call.call_id, call.note)
        for news in missed.news:
            if news.note in missed.text or news.call_id in self.beliefs:
                self.read(news.call_id, news.note)
