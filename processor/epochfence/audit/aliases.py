"""Find the call that an alert, a span or a log line names by its alias."""

from epochfence.audit.archive import LogSource
from epochfence.text.key_masking import is_alias, to_alias


def expand_alias(log: LogSource, name: str) -> str:
    """Return the id for which an alias stands, also if its call has expired. Any other name is returned as it is."""
    topic = log.facts.input_topics[0]  # tool-calls, whose keys are the ids
    for partition in log.partitions if is_alias(name) else ():
        history = log.partition(partition)
        for record in history.read(topic, *history.bounds(topic)):
            call_id = (record.key or b"").decode(errors="replace")
            if "key" in call_id and to_alias(call_id) == name:
                return call_id
    return name
