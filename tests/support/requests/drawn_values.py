"""Draws a type and a value of it from a seed: records of every kind, nested, with aliases, sets and excluded fields.

A seed gives the same classes and equal values in every process. Each excluded text begins with `SECRET`.
"""

import dataclasses
import random
from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Annotated, Any, NamedTuple, NotRequired, get_origin

import pydantic
from pydantic import BaseModel, ConfigDict, Field, PlainSerializer, RootModel, SerializeAsAny, computed_field
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

SECRET = "hushed"
WORDS = ["ada", "bob", "cy", "dee", "eve", "fay", "gus"]
RECORDS = ["model", "pydantic dataclass", "dataclass", "typed dict"]


class Drawn(NamedTuple):
    """`make()` gives the value. `make(1)` gives one that differs only in its sets or excluded fields."""

    annotation: Any
    make: Callable[..., Any]
    has_rare_container: bool = False
    """Whether it has a deque or an OrderedDict. Only an annotation rebuilds what is in them, which may not suffice."""
    has_joined_set: bool = False
    """Whether a serializer turns one of its sets into a text."""


def draw_with_sets(seed):
    return _Drawing(f"Sets{seed}", hides=False).draw()


def draw_with_secrets(seed):
    return _Drawing(f"Secrets{seed}", hides=True).draw()


class _Drawing:
    def __init__(self, name, hides):
        self.random = random.Random(name)
        self.name, self.hides, self.class_count = name, hides, 0
        self.has_rare_container = self.has_bytes = self.has_joined_set = False

    def draw(self):
        drawn = self.wrap(self.record(depth=2))
        return Drawn(
            drawn.annotation, lambda variant=0: drawn.make(variant), self.has_rare_container, self.has_joined_set
        )

    def new_name(self):
        self.class_count += 1
        return f"{self.name}Class{self.class_count}"

    def publish(self, cls):
        cls.__module__ = __name__
        globals()[cls.__name__] = cls
        return cls

    def wrap(self, inner):
        kind, make = inner.annotation, inner.make
        forms = [
            (kind, make),
            (kind, make),
            (list[kind], lambda v: [make(v), make(v)]),
            (tuple[int, kind], lambda v: (1, make(v))),
            (dict[str, kind], lambda v: {"first": make(v)}),
            (dict[int, kind], lambda v: {3: make(v)}),
            (kind | None, make),
            (int | list[kind], lambda v: [make(v)]),
            (Annotated[kind, Field(description="wrapped")], make),
            "root",
        ]
        if not self.has_bytes and self.random.random() < 0.6:  # bytes in these have no JSON form
            forms += [
                (deque[kind], lambda v: deque([make(v)])),
                (OrderedDict[str, kind], lambda v: OrderedDict(first=make(v))),
            ]
        if (form := self.random.choice(forms)) != "root":
            self.has_rare_container |= get_origin(form[0]) in (deque, OrderedDict)
            return Drawn(*form)
        root = self.publish(type(self.new_name(), (RootModel[list[kind]],), {}))
        return Drawn(root, lambda v: root.model_construct([make(v)]))

    def set_field(self):
        words = self.random.sample(WORDS, 5)
        config = ConfigDict(frozen=True, serialize_by_alias=True, alias_generator=to_camel, validate_by_name=True)
        item = self.publish(pydantic.create_model(self.new_name(), __config__=config, my_tags=(frozenset[str], ...)))
        forms = [
            (set[str], lambda v: set(words[v:])),
            (frozenset[str], lambda v: frozenset(words[v:])),
            (set[int], lambda v: {1, 2, 10, 30 + v}),
            (set[tuple[str, int]], lambda v: {(word, v) for word in words}),
            (set[frozenset[str]], lambda v: {frozenset(words[:3]), frozenset(words[1 + v :])}),
            (set[item], lambda v: {item(my_tags=words[:3]), item(my_tags=words[1 + v :])}),
            (Annotated[set[str], PlainSerializer(list)], lambda v: set(words[v:])),
            (Annotated[set[str], PlainSerializer(",".join)], lambda v: set(words[v:])),
        ]
        form = self.random.choice(forms)
        self.has_joined_set |= form is forms[-1]
        return Drawn(*form)

    def secret_field(self, record):
        """Return the field, and what is assigned to it in the class."""
        text = f"{SECRET}{self.random.randrange(10**6)}"
        kind, make = self.random.choice([(str, lambda v: f"{text}{v}"), (list[str], lambda v: [f"{text}{v}"])])
        option = self.random.choice([{"exclude": True}, {"exclude_if": bool}])
        forms = [(Annotated[kind, Field(**option)], ...)]
        if record == "typed dict":
            forms += [(NotRequired[Annotated[kind, Field(**option)]], ...)]
        else:
            forms += [(kind, Field(**option)), (kind | None, Field(None, **option))]
        if "dataclass" in record:
            forms += [
                (kind | None, dataclasses.field(default=None, metadata=option)),
                (Annotated[kind | None, Field(**option)], dataclasses.field(default=None, compare=False)),
            ]
        annotation, assigned = self.random.choice(forms)
        return Drawn(annotation, make), assigned

    def record(self, depth):
        record = self.random.choice(RECORDS + ["model"] * (1 if self.hides else 3))
        fields = {"plain_list": Drawn(list[str], lambda v: ["z", "a"])}
        assigned = {}
        if self.hides:
            fields["the_core"], assigned["the_core"] = self.secret_field(record)
            if self.random.random() < 0.15:
                self.has_bytes = True
                fields["raw_bytes"] = Drawn(bytes, lambda v: b"\xff\x00")
        else:
            fields["the_core"] = self.set_field()
        if depth and self.random.random() < 0.7:
            fields["the_child"] = child = self.wrap(self.record(depth - 1))
            if record == "model" and self.random.random() < 0.15:
                fields["the_child"] = Drawn(SerializeAsAny[child.annotation], child.make)
        hints = {name: self.add_alias(name, field.annotation) for name, field in fields.items()}
        assigned = {name: value for name, value in assigned.items() if value is not ...}
        cls, build = self.define(record, hints, assigned)
        return Drawn(cls, lambda v: build(**{name: field.make(v) for name, field in fields.items()}))

    def add_alias(self, name, annotation):
        option = self.random.choice([None, None, "alias", "serialization_alias"])
        return annotation if option is None else Annotated[annotation, Field(**{option: name.upper()})]

    def define(self, record, hints, assigned):
        """Return the class, and a function that builds an instance from fields by name, without validation."""
        name = self.new_name()
        config = ConfigDict(serialize_by_alias=self.random.random() < 0.8, validate_by_name=True)
        if self.random.random() < 0.5:
            config["alias_generator"] = to_camel
        namespace = {"__annotations__": hints, "__module__": __name__, **assigned}
        if record == "typed dict":
            return self.publish(TypedDict(name, hints)), dict
        if record == "model":
            if not self.hides and self.random.random() < 0.3:
                namespace["all_words"] = computed_field(return_type=set[str])(property(lambda _: set(WORDS)))
            cls = self.publish(type(name, (BaseModel,), namespace | {"model_config": config}))
            child = self.publish(type(self.new_name(), (cls,), {"__module__": __name__}))
            return cls, self.random.choice([cls, cls, child]).model_construct
        cls = type(name, (), namespace)
        if record == "dataclass":
            cls = dataclasses.dataclass(cls, kw_only=True, slots=self.random.random() < 0.3)
        else:
            cls = pydantic.dataclasses.dataclass(cls, kw_only=True, config=config)
        return self.publish(cls), lambda **fields: _fill(cls, fields)


def _fill(cls, fields):
    instance = object.__new__(cls)
    for name, value in fields.items():
        object.__setattr__(instance, name, value)
    return instance
