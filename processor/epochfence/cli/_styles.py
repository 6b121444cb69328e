"""Terminal styles for verdicts, protocol statuses (`Status`) and user-facing outcomes (`State`)."""

from epochfence.protocol.vocabulary import Status, Verdict
from epochfence.stories import State

VERDICT_STYLES = {
    Verdict.OPEN: "cyan",
    Verdict.FENCE: "yellow",
    Verdict.COMMIT: "bold green",
    Verdict.REJECT: "red",
    Verdict.SETTLE: "green",
    Verdict.ESCALATE: "bold red",
}
STATUS_STYLES = {
    Status.INFLIGHT: "cyan",
    Status.COMPENSATING: "yellow",
    Status.COMMITTED: "green",
    Status.CANCELLED: "dim",
    Status.ESCALATED: "bold red",
}
UNSETTLED_STYLE = "bold red"
STATE_STYLES = {
    State.RUNNING: "cyan",
    State.DONE: "green",
    State.FAILED: "dim",
    State.ERROR: "dark_orange",
    State.BEING_UNDONE: "yellow",
    State.UNDONE: "blue",
    State.KEPT: "magenta",
    State.NEEDS_A_PERSON: "bold red",
}
STATE_WIDTH = max(map(len, State))
