"""Random changes of a tool's parameters and classes between a call, its repetition and its undo."""

import random
from dataclasses import dataclass, replace

import pytest

from epochfence.agents import NotDone, ToolChangedError
from tests.support.logs.deployed_tools import GUEST_AND_READER, READER, call, checked, roll_back, source
from tests.support.logs.shop import scene

LITERALS = {
    "str": ["'0042'", "'12'", "'north'", "'1.50'", "'2026-01-02'"],
    "int": ["42", "12", "0"],
    "float": ["12.0", "1.5"],
    "bool": ["True", "False"],
    "Decimal": ["Decimal('1.50')", "Decimal(12)"],
    "date": ["date(2026, 1, 2)"],
    "Role": ["Role.ADMIN", "Role.READER"],
    "Item": ["Item()"],
    "list": ["[Item()]", "[1, 'a']"],
    "list[Item]": ["[Item(), Item()]"],
    "Any": ["Item()", "'0042'", "Decimal(12)", "(1, 2)"],
}
OF_A_FIELD = ["str", "int", "float", "bool", "Decimal", "Role"]


@dataclass(frozen=True)
class Parameter:
    """A parameter of the tool, or a field of its class `Item`. `given` is the caller's value, if it gives one."""

    name: str
    annotation: str
    default: str | None
    given: str | None

    def __str__(self):
        return f"{self.name}: {self.annotation}" + ("" if self.default is None else f" = {self.default}")


def drawn(chance, name, annotations):
    annotation = chance.choice(annotations)
    values = [value for value in LITERALS[annotation] if "Item" not in value]
    default = chance.choice([None, None, "None", *values[:2]])
    is_given = default is None or chance.random() < 0.4
    return Parameter(name, annotation, default, chance.choice(LITERALS[annotation]) if is_given else None)


def changed(chance, parameters, annotations):
    """One change. The caller goes on meaning the same, but may have to say it in another way."""
    number = chance.randrange(len(parameters))
    old, others = parameters[number], parameters[:number] + parameters[number + 1 :]
    new = drawn(chance, f"n{chance.randrange(10**6)}", annotations)
    return chance.choice(
        [
            [*parameters, new],
            others or parameters,
            [*others, replace(old, name=new.name)],
            [*others, replace(old, default=chance.choice(["None", "'south'", "7"]))],
            [*others, replace(old, annotation=new.annotation)],
        ]
    )


def program(parameters, fields, is_model, members=READER):
    head = "class Item(BaseModel):" if is_model else "@dataclass(kw_only=True)\nclass Item:"
    classes = members + "\n    ".join([head, *map(str, fields)])

    def given(some):
        return ", ".join(f"{one.name}={one.given}" for one in some if one.given is not None)

    text = f"tool({given(parameters)})".replace("Item()", f"Item({given(fields)})")
    answer = parameters[0]
    listed = ", ".join(map(str, parameters))
    return source(f"*, {listed}", classes, options="failed=None", answer=answer.annotation, returns=answer.name), text


def as_plain(value, *, exact):
    """A value without the modules of its classes, and without empty fields. Without `exact`, in its JSON form."""
    if type(value).__name__ == "Item":
        return {name: as_plain(part, exact=exact) for name, part in vars(value).items() if part is not None}
    if isinstance(value, dict):
        return {name: as_plain(part, exact=exact) for name, part in value.items() if part is not None}
    if isinstance(value, list | tuple):
        return [as_plain(item, exact=exact) for item in value]
    if type(value) in (str, int, float, bool, type(None)):
        return value
    return repr(value) if exact and type(value).__name__ != "Role" else str(value)


@pytest.mark.rotating(one_in=2)
@pytest.mark.parametrize("first_seed", [0, 1000])
@scene
async def test_any_change_gives_the_right_value_a_refusal_or_a_person(shop, first_seed):
    ends = {"answer": 0, "refusal": 0, "undo": 0, "person": 0}
    for seed in range(first_seed, first_seed + 75):
        chance, shop = random.Random(seed), type(shop)()
        is_model = chance.random() < 0.5
        parameters = [drawn(chance, f"p{number}", list(LITERALS)) for number in range(chance.randint(1, 3))]
        fields = [drawn(chance, f"f{number}", OF_A_FIELD) for number in range(chance.randint(1, 2))]
        first = await call(shop, *program(parameters, fields, is_model))
        for _ in range(chance.randint(1, 2)):
            if chance.random() < 0.6:
                parameters = changed(chance, parameters, list(LITERALS))
            else:
                fields = changed(chance, fields, OF_A_FIELD)
        code, text = program(parameters, fields, is_model, chance.choice([READER, READER, GUEST_AND_READER]))
        module = chance.choice(["app", "moved"])
        try:
            second = await call(shop, code, text, module=module)
        except (ValueError, NotDone):  # today's class refuses the caller's own value
            second = ToolChangedError("")
        assert len(shop.started) == 1, (seed, shop.started)
        is_refused = isinstance(second, ToolChangedError)
        assert is_refused or as_plain(second, exact=False) == as_plain(first, exact=False), seed
        ends["refusal" if is_refused else "answer"] += 1
        check = await checked(shop, code)
        report = await roll_back(shop, code, module)
        assert bool(check.problems) == bool(report.not_undone), seed
        assert len(report.undone) == len(shop.undone) == 1 - len(report.not_undone), seed
        for values in shop.undone:
            assert as_plain(values, exact=True) == as_plain(shop.started[0], exact=True), seed
            assert all(type(values[name]).__name__ == type(shop.started[0][name]).__name__ for name in values), seed
        ends["undo" if shop.undone else "person"] += 1
    assert min(ends.values()) >= 15, ends
