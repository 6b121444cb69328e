"""Distinguishes user code from library code, which determines how far an exception is trusted to mean "no effect".

Libraries are the standard library and installed packages. Applications can be installed too, so a package that fences a
tool or declares `no_effect` always counts as user code.
"""

import sys
import traceback
from contextlib import suppress
from functools import cache
from opcode import opmap
from pathlib import Path
from types import FrameType

from epochfence.clients.tool_errors.table import KNOWN_LIBRARIES
from epochfence.system.introspection import get_top_package

_RAISE_OPCODE = bytes([opmap["RAISE_VARARGS"]])

_user_packages = {"__main__", "epochfence"}
"""epochfence is included because it raises exceptions on the user's behalf, as for `refused`."""


def register_calling_package() -> None:
    for frame, _ in traceback.walk_stack(sys._getframe()):
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package != "epochfence" and package not in sys.stdlib_module_names:
            _user_packages.add(package)
            return


def is_user_class(error_class: type) -> bool:
    return _is_user_module(str(error_class.__module__))


def is_framework_class(library_class: type) -> bool:
    """Whether the class is neither from the standard library, nor from a client or driver listed in `table.py`."""
    package = get_top_package(library_class)
    return package not in KNOWN_LIBRARIES and package not in sys.stdlib_module_names


def find_user_frame(error: BaseException) -> tuple[FrameType, int] | None:
    """Return the innermost frame of user code in the traceback, with its line number."""
    for frame, line in reversed(list(traceback.walk_tb(error.__traceback__))):
        module = str(frame.f_globals.get("__name__"))
        is_generated = module != "__main__" and frame.f_code.co_filename.startswith("<")  # as by `dataclass`
        if not is_generated and module.partition(".")[0] != "epochfence" and _is_user_module(module):
            return frame, line
    return None


def is_raised_by_user(error: BaseException) -> bool:
    """Return whether the error originated at a `raise` statement in user code.

    The opcode is checked because C functions have no frame, so their errors appear to come from the caller.
    """
    origin = error.__traceback__
    if origin is None:
        return False
    while origin.tb_next is not None:
        origin = origin.tb_next
    is_raise_statement = origin.tb_frame.f_code.co_code.startswith(_RAISE_OPCODE, origin.tb_lasti)
    return is_raise_statement and _is_user_module(str(origin.tb_frame.f_globals.get("__name__")))


def _is_user_module(name: str) -> bool:
    package = name.partition(".")[0]
    if package in _user_packages:
        return True
    if package in KNOWN_LIBRARIES or package in sys.stdlib_module_names:
        return False
    file = getattr(sys.modules.get(name) or sys.modules.get(package), "__file__", None)
    return file is None or not _is_installed(Path(file), package)


@cache
def _is_installed(file: Path, package: str) -> bool:
    """Return whether an installer wrote the file. After `pip install --target`, only RECORD files show this."""
    if "site-packages" in file.parts or "dist-packages" in file.parts:
        return True
    roots = [path.parent for path in (file, *file.parents) if path.stem == package]
    for root in roots:
        record_entry = f"\n{file.relative_to(root)},"
        with suppress(OSError, UnicodeError):
            if any(record_entry in f"\n{record.read_text('utf-8')}" for record in root.glob("*.dist-info/RECORD")):
                return True
    return False
