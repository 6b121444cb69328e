"""Give an undo the answer from which secrets were left out, so that it cannot mistake one for absent.

`undo.result.get("token")` would be None, the undo would revoke nothing, and the call would read as undone.
"""

from collections.abc import Callable, Iterator
from typing import Any, NoReturn


class _WithheldValue:
    """What `items` and `values` give. Any use raises."""

    def __init__(self, fail: Callable[[], NoReturn]) -> None:
        self._fail = fail

    def _use(self, *_: object) -> Any:
        self._fail()

    __str__ = __bytes__ = __bool__ = __format__ = __eq__ = __ne__ = __hash__ = __len__ = __iter__ = _use
    __contains__ = __getitem__ = __add__ = __radd__ = __getattr__ = _use

    def __repr__(self) -> str:
        return "<not stored>"


class _DictWithSecrets(dict[str, Any]):
    def __getitem__(self, name: str) -> Any:
        value = super().__getitem__(name)
        return value._fail() if type(value) is _WithheldValue else value

    def __iter__(self) -> Iterator[str]:
        return super().__iter__()  # with this method, `**result` and `dict(result)` read through `__getitem__`

    def get(self, name: str, default: Any = None) -> Any:
        return self[name] if name in self else default  # noqa: SIM401 - this is `get`

    def pop(self, name: str, *default: Any) -> Any:
        self.get(name)  # raises for a secret
        return super().pop(name, *default)


def guard_withheld(result: Any, paths: object, fail: Callable[[str], NoReturn]) -> Any:
    """Put a key back at each of the stored `paths`, whose value calls `fail` with its name when it is read."""
    for path in paths if isinstance(paths, list) else ():
        result = _guard(result, path, fail)
    return result


def _guard(value: Any, path: list[Any], fail: Callable[[str], NoReturn]) -> Any:
    step, *rest = path
    if rest:
        value[step] = _guard(value[step], rest, fail)
        return value
    guarded = value if isinstance(value, _DictWithSecrets) else _DictWithSecrets(value)
    guarded[step] = _WithheldValue(lambda: fail(step))
    return guarded
