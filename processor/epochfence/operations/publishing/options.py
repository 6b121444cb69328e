"""The options of `epochfence publish`."""

import hashlib
from pathlib import Path
from typing import NamedTuple

from epochfence.operations.publishing.shards import ONLY_SHARD, Shard


class PublisherOptions(NamedTuple):
    is_avro: bool = False
    with_answers: bool = False  # include tool results, error messages and notes in `outcomes`
    state: Path | None = None  # the state file. None: one in `state_directory` that is named after the log
    state_directory: Path = Path()
    follow: bool = True
    metrics_address: str | None = ""  # "": no metrics. None: the default address, if it is free
    outcomes: bool = True
    decisions: bool = False
    with_bodies: bool = False  # include tool arguments and results in `published-decisions`
    archive: Path | None = None  # where `outcomes` finds the decisions that have left the log
    skip_archived: bool = False  # a new state file may begin without those decisions
    republish: bool = False  # write every outcome in the state file again
    shard: Shard = ONLY_SHARD  # the part of `outcomes` that this publisher writes

    def get_state_path(self, prefix: str, decisions_topic_id: str) -> Path:
        suffix = "" if self.shard == ONLY_SHARD else f".{self.shard.index}-of-{self.shard.count}"
        name = f"{prefix}{hashlib.sha256(decisions_topic_id.encode()).hexdigest()[:12]}{suffix}.db"
        return self.state or self.state_directory / name
