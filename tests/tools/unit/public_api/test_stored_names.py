"""What a release has logged or pickled still finds its classes, and each reader of old data is where its table says."""

import pickle
import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from epochfence import stored
from epochfence.agents.values.classes import find_class
from epochfence.stored.classes import CURRENT_NAME_BY_FORMER


@pytest.mark.filterwarnings("error")
def test_a_log_and_a_pickle_find_each_class_by_its_former_name():
    for former, current in CURRENT_NAME_BY_FORMER.items():
        module, name = current.split(":")
        cls = getattr(import_module(module), name)
        assert f"{cls.__module__}:{cls.__qualname__}" == current, "the class has moved again"
        assert find_class(former, namespace={}) is cls
        assert pickle.loads(f"c{former}\n.".replace(":", "\n").encode()) is cls


def test_a_former_module_has_nothing_but_its_classes():
    with pytest.raises(ImportError):
        from epochfence.agents.tools import fenced  # noqa: F401
    with pytest.raises(ModuleNotFoundError):
        import_module("epochfence.clock")


def test_the_importer_of_former_modules_comes_after_those_of_the_program():
    code = "import sys; before = sys.meta_path[:]; import epochfence; assert sys.meta_path[:-1] == before"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_each_reader_in_the_table_exists():
    paths = re.findall(r"`([\w/]+(?:\.py|/))`", stored.__doc__)
    assert len(paths) > 20
    assert [path for path in paths if not (Path(stored.__file__).parents[1] / path).exists()] == []
