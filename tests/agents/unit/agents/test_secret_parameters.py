"""A text that is named like a secret reaches the log only if the tool's author says so."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, TypeVar

import pytest
from pydantic import BaseModel, Field, SecretStr
from typing_extensions import TypedDict

from epochfence import Fence, fenced, fenced_create, fenced_idempotent, fenced_irreversible, fenced_overwrite
from epochfence.errors import UsageError
from epochfence.testing import MemoryFence

SECRET = "made-up-value-81"
Item = TypeVar("Item")


class User(BaseModel):
    name: str
    password: str
    manager: "User | None" = None


@dataclass
class Team:
    members: list[User]


class Login(TypedDict):
    password: str


class Pair(NamedTuple):
    password: str


@dataclass
class Box(Generic[Item]):
    content: Item


class CarefulUser(BaseModel):
    password: SecretStr
    api_key: str = Field(exclude=True)


class Scheme(StrEnum):
    BASIC = "basic"


def build_tool(name, annotation, **options):
    namespace = {"annotation": annotation}
    exec(f"def add({name}: annotation) -> None: ...", namespace)
    return fenced_create(undo=repr, **options)(namespace["add"])


def open_fence(tool):
    with MemoryFence.start([tool], tenant=None):
        pass


@pytest.mark.parametrize(
    ("name", "annotation", "place"),
    [
        *((name, str, name) for name in ("password", "newPassword", "api_key", "token", "client_secret", "cvv")),
        *(
            ("password", annotation, "password")
            for annotation in (Any, bytes, str | None, Annotated[str, ""], list[str], NewType("Text", str))
        ),
        ("credentials", dict, "credentials"),
        *(("user", annotation, "user.password") for annotation in (User, dict[str, User], Login, Pair)),
        ("team", Team | None, "team.members.password"),
        ("box", Box[User], "box.content.password"),
    ],
)
def test_a_secret_is_refused_until_either_line_of_the_error_is_added(name, annotation, place):
    field = place.rpartition(".")[2]
    with pytest.raises(UsageError, match=f'store {place} .*unlogged="{name}".*SecretStr.* logged="{field}"'):
        open_fence(build_tool(name, annotation))
    open_fence(build_tool(name, annotation, unlogged=name))
    open_fence(build_tool(name, annotation, logged=field))


@pytest.mark.parametrize(
    "name",
    ["key", "max_tokens", "page_token", "next_token", "idempotency_key", "secret_name", "password_hash", "author"],
)
def test_an_ordinary_name_passes(name):
    open_fence(build_tool(name, str))


@pytest.mark.parametrize("annotation", [SecretStr, SecretStr | None, bool, int, Literal["a"], Scheme, CarefulUser])
def test_a_hidden_value_or_one_that_is_no_free_text_passes(annotation):
    open_fence(build_tool("auth", annotation))


@pytest.mark.parametrize(
    ("decorator", "options"),
    [
        (fenced, {"undo": repr}),
        (fenced_idempotent, {"key": None}),
        (fenced_irreversible, {"key": None}),
        (fenced_overwrite, {"undo": repr, "resource": repr, "before": repr}),
    ],
)
def test_every_decorator_takes_logged(decorator, options):
    def swap(token, pin=False): ...

    with pytest.raises(UsageError, match="store token in"):
        open_fence(decorator(**options)(swap))
    open_fence(decorator(**options, logged="token")(swap))


def test_a_name_cannot_be_both():
    with pytest.raises(UsageError, match="both"):
        fenced(undo=repr, logged="token", unlogged=["token"])


@pytest.mark.parametrize(
    "arguments",
    [{"password": SECRET}, {"users": [{"password": SECRET}]}, {"user": User(name="ann", password=SECRET)}],
)
def test_a_secret_among_kwargs_is_refused_before_the_call_starts(arguments, tmp_path, caplog):
    added = []

    def add(**fields) -> None:
        added.append(fields)

    refused = fenced_create(undo=repr)(add)
    mended = fenced_create(undo=repr, unlogged=list(arguments), name="mended")(add)
    log = f"file:{tmp_path}/log"
    with (
        Fence.start([refused, mended], connection=log, tenant=None) as fence,
        fence.step("chat", step=1, tool_call_id="a"),
    ):
        with pytest.raises(UsageError, match=f'unlogged="{min(arguments)}"') as caught:
            refused(**arguments)
        assert added == []
        mended(**arguments)
    assert added == [arguments]
    assert "a call was refused" in caplog.text
    assert SECRET not in str(caught.value) + caplog.text
    assert not any(SECRET.encode() in path.read_bytes() for path in tmp_path.iterdir() if path.is_file())


@pytest.mark.parametrize(("annotation", "place"), [(User, "value.password"), (SecretStr, "value")])
def test_a_ready_made_tool_that_takes_raw_json_is_refused_by_its_schema(annotation, place):
    from agents import function_tool

    @function_tool
    def add(value: annotation, page_token: str) -> None: ...

    with pytest.raises(UsageError, match=f'store {place} in .*unlogged="value"\\. '):
        fenced_create(undo=repr)(add)
    fenced_create(undo=repr, unlogged="value")(add)


def test_a_ready_made_tool_with_a_function_is_refused_by_its_signature():
    from langchain_core.tools import tool

    @tool
    def add(name: str, password: str) -> None:
        """Add a user."""

    with pytest.raises(UsageError, match='unlogged="password"'):
        open_fence(fenced_create(undo=repr)(add))
