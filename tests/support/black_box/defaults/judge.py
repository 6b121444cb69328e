"""Compare the shop with what each caller was told. It knows nothing of the log but the alerts and the reports."""

from collections import Counter
from typing import NamedTuple

from tests.support.black_box.defaults.plan import Order

DONE, NOTHING_NEW, NOT_DONE = "done", "done, with a note", "not done"


class Answer(NamedTuple):
    """The last thing that a turn or a task was told about an order."""

    caller: str
    order: Order
    told: str
    is_for_model: bool


class Removal(NamedTuple):
    orders: list[Order]
    ended_s: float
    not_undone: set[str]


def name_operation(tool, arguments):
    """Orders with one name must have one effect, whatever their other arguments."""
    key = {"pay": ["invoice"], "send_receipt": ["order", "number"]}.get(tool, arguments)
    return tool, *(arguments[name] for name in key)


def find_faults(shop, answers, removals, escalated):
    """`removals` is by turn id. `escalated` has the ids of the calls with an open alert."""
    yield from _find_doubles(shop)
    yield from _compare_answers(shop, [answer for answer in answers if answer.caller not in removals], escalated)
    yield from _find_repeats_told_as_new(answers)
    for removal in removals.values():
        yield from _check_removal(shop, removal, escalated)
    for text in shop.overwritten_edits:
        yield "a person's edit is lost", text


def _find_doubles(shop):
    """A page's write may land again after its undo, so only its final text counts."""
    effects = [effect for effect in shop.effects if effect.tool != "write_page"]
    for operation, count in Counter(name_operation(effect.tool, effect.arguments) for effect in effects).items():
        if count > 1:
            yield "doubled", str(operation)


def _list_effects(shop, order):
    return [effect for effect in shop.effects if (effect.tool, effect.arguments) == order]


def _list_unexplained(shop, order, excused):
    """The effects of an order that can be undone, which still show and have neither an alert nor a report."""
    if order.tool == "write_page":
        is_visible = shop.pages[order.arguments["name"]] == order.arguments["text"]
    else:
        is_visible = order.tool == "open_ticket"
    return [effect for effect in _list_effects(shop, order) if is_visible and effect.call_id not in excused]


def _compare_answers(shop, answers, escalated):
    for answer in answers:
        if answer.told != NOT_DONE and not _list_effects(shop, answer.order):
            yield "told done, but missing", str(answer)
        if answer.told == NOT_DONE and _list_unexplained(shop, answer.order, escalated):
            yield "ghost write", str(answer)


def _find_repeats_told_as_new(answers):
    fresh = Counter(name_operation(*answer.order) for answer in answers if answer.is_for_model and answer.told == DONE)
    for operation, count in fresh.items():
        if count > 1:
            yield "a repeat reads as a new effect", str(operation)


def _check_removal(shop, removal, escalated):
    for order in removal.orders:
        for effect in _list_unexplained(shop, order, escalated | removal.not_undone):
            kind = "a removed turn goes on" if effect.sent_s > removal.ended_s else "a removed turn's effect stays"
            yield kind, str(order)
