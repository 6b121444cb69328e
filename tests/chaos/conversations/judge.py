"""Compares the shop with what the models have read. It shares no code with the product, and never reads the log.

An item's name begins with that of its conversation: `c7-2`. A conversation is right if

- the shop has exactly the tickets that its model has read of, without those that it has read were taken back
- the shop has no item twice
- the shop has no ticket from before the conversation's rollback
- the shop has no item of a message that the user has edited.

A permit is shared by the trips of several conversations. The shop must have exactly the permits that its trips need.

The promise has one exception: an item about which a person was told may still be in the shop. Even that item must not
be missing if the model has read that it stands.
"""

import re
from collections import Counter
from dataclasses import dataclass, field

_TOLD = re.compile(r'added (\S+) with ticket (\d+)|"item": "([^"]+)"[^\n]* was done and then taken back')
_NEEDS = re.compile(r"\S+ needs (permit \d+) with ticket (\d+)")


@dataclass
class Transcript:
    """A conversation: the texts in the model's last input, and the shop's newest ticket at its last rollback."""

    name: str
    read: list[str] = field(default_factory=list)
    rolled_back_to: int = 0
    mails: list[str] = field(default_factory=list)
    """The items that the user has asked to mail since the last rollback."""
    turns: int = 0
    is_exclusive: bool = False
    stored_turn: int | None = None
    discarded: list[str] = field(default_factory=list)
    """The items of the messages that the user has edited."""

    def has_discarded(self, item: str) -> bool:
        return any(_is_part(item, whole) for whole in self.discarded)


def _is_part(item: str, whole: str) -> bool:
    return item == whole or item.startswith(f"{whole}-")


def _belief(transcript: Transcript) -> dict[int, str]:
    """The tickets that stand for the model, with their items."""
    stand = {}
    for item, ticket, taken_back in _TOLD.findall("\n".join(transcript.read)):
        if item:
            stand[int(ticket)] = item
        for old in [one for one in stand if _is_part(stand[one], taken_back)]:
            if old <= transcript.rolled_back_to or transcript.has_discarded(stand[old]):
                del stand[old]
    return stand


def faults_of(transcript: Transcript, rows: dict[str, list[list]], with_a_person: set[str]) -> list[str]:
    """The faults of one conversation. `with_a_person`: the items about which a person was told."""
    held = {ticket: item for row in rows.values() for item, ticket in row if _is_part(item, transcript.name)}
    stand = _belief(transcript)
    faults = [f"{item} is missing (ticket {ticket})" for ticket, item in stand.items() if ticket not in held]
    judged = {ticket: item for ticket, item in held.items() if item not in with_a_person}
    for ticket, item in judged.items():
        if ticket <= transcript.rolled_back_to:
            faults.append(f"{item} has outlived a rollback (ticket {ticket})")
        elif transcript.has_discarded(item):
            faults.append(f"{item} has outlived an edit (ticket {ticket})")
        elif ticket not in stand:
            faults.append(f"{item} is unknown to the model (ticket {ticket})")
    return faults + [f"{item} was added twice" for item, count in Counter(judged.values()).items() if count > 1]


def faults_of_permits(rows: dict[str, list[list]], with_a_person: set[str]) -> dict[str, list[str]]:
    """The faults of each wrong permit. The row of a trip names the permit that it needs."""
    held = {(item, ticket) for name, row in rows.items() if name.startswith("permit") for item, ticket in row}
    trips = [(_NEEDS.fullmatch(name), item) for name, row in rows.items() for item, _ in row]
    needed = {(needs[1], int(needs[2])) for needs, item in trips if needs and item not in with_a_person}
    may_be_needed = {(needs[1], int(needs[2])) for needs, _ in trips if needs}
    faults: dict[str, list[str]] = {}
    for permit, ticket in sorted(needed - held):
        faults.setdefault(permit, []).append(f"a trip needs ticket {ticket}, which is missing")
    for permit, ticket in sorted(held - may_be_needed):
        if permit not in with_a_person:
            faults.setdefault(permit, []).append(f"ticket {ticket} has outlived its last trip")
    return faults


def waste_of(transcripts: list[Transcript], rows: dict[str, list[list]], writes: list[dict]) -> dict[str, int]:
    """Counts of the mails that are still wanted: all, those that were ever made twice, and those that are missing.

    Waste is no fault. A fence that undoes a late mail and lets it be sent again has kept its promise.
    """
    wanted = {item for transcript in transcripts for item in transcript.mails}
    made = Counter(write["item"] for write in writes if write["do"] == "add")
    held = {item for row in rows.values() for item, _ in row}
    made_twice = sum(made[item] > 1 for item in wanted)
    return {"mails": len(wanted), "made twice": made_twice, "left undone": len(wanted - held)}
