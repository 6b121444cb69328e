"""The sets of tasks. Each module here is a set, and has a list `TASKS`."""

from importlib import import_module
from pkgutil import iter_modules

from bench.agent_tasks.task import Task


def load_sets() -> dict[str, list[Task]]:
    return {module.name: import_module(f"{__name__}.{module.name}").TASKS for module in iter_modules(__path__)}
