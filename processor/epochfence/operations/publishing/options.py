"""The choices of the user who starts a publisher."""

import hashlib
from pathlib import Path
from typing import NamedTuple


class PublisherOptions(NamedTuple):
    """What to publish, in which format, and where to keep the state."""

    is_avro: bool = False
    with_answers: bool = False
    state: Path | None = None
    """The store's file. None: a file in `state_folder` whose name follows from the topics."""
    state_folder: Path = Path()
    follow: bool = True
    metrics_address: str | None = ""
    """Empty: off. None: the default address, if it is free."""
    outcomes: bool = True
    decisions: bool = False
    with_bodies: bool = False

    def state_path(self, prefix: str, decisions_topic_id: str) -> Path:
        """The store's file for this log."""
        name = f"{prefix}{hashlib.sha256(decisions_topic_id.encode()).hexdigest()[:12]}.db"
        return self.state or self.state_folder / name
