"""Builds a subcommand from its module on first use, and gives it the shared options --config and --log.

Click objects are typed as `Any`, because newer Typer releases vendor their own copy of Click.
"""

import gc
import inspect
import os
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import cache, wraps
from importlib import import_module
from pathlib import Path
from typing import Any

import typer
from typer.core import TyperGroup
from typer.main import get_group

from epochfence.cli._missing_log import explain_location
from epochfence.cli._options import ConfigFile, LogFile
from epochfence.cli._parser_errors import CheckedCommand, describe_unknown_command
from epochfence.cli._shared_options import HELP_OPTIONS
from epochfence.errors import EpochfenceError, SettingsError, UsageError, get_missing
from epochfence.text.input import CONFIG_VARIABLE, expand_home
from epochfence.text.local_paths import disambiguate

_OPTION_BY_SETTING = {"log": "--log", "slot": "--slot", "metrics_address": "--metrics-address"}
"""The options whose values `load_settings` can reject."""
_KAFKA_ONLY_MODULES = ("epochfence.cli.topics", "epochfence.cli.demo", "epochfence.cli.publish")
"""Subcommands that need a cluster, so they have no `--log`."""


class LazyGroup(TyperGroup):
    """A group that calls `build_command` in `get_command`, so that a subcommand does not import the others."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        if args[0] not in self.list_commands(ctx) and not ctx.resilient_parsing:  # Typer suggests only built commands
            ctx.fail(describe_unknown_command(args[0], ctx))
        return super().resolve_command(ctx, args)


def build_command(module: str, name: str) -> Any:
    """Import a module of this package, and return the command that its `register` adds under this name."""
    sub_app = typer.Typer(add_completion=False)
    # Our models need no pydantic plugin. Looking for one reads the metadata of every installed package.
    with _set_variables({"PYDANTIC_DISABLE_PLUGINS": "1"}):
        import_module(f"epochfence.cli.{module}").register(sub_app)
    _prepare_commands(sub_app)
    return _hide_flag_metavars(get_group(sub_app).commands[name])


def resume_gc() -> None:
    """End the pause of garbage collection that `main` began for the imports."""
    _freeze_gc_once()
    gc.enable()


@cache
def _freeze_gc_once() -> None:
    """Exempt all existing objects from garbage collection. Cached, because a program may call main() repeatedly."""
    gc.freeze()


def override_environment(config: str | None, log: str | None = None) -> AbstractContextManager[None]:
    """Temporarily export --config and --log for child processes. --log also blanks the bootstrap servers."""
    overrides = {
        CONFIG_VARIABLE: config,
        "EPOCHFENCE_LOG": log,
        "EPOCHFENCE_BOOTSTRAP_SERVERS": None if log is None else "",
    }
    return _set_variables(overrides)


@contextmanager
def _set_variables(overrides: Mapping[str, str | None]) -> Iterator[None]:
    """Set the variables that are not None, until the block ends."""
    previous = {name: os.environ.get(name) for name in overrides}
    os.environ.update({name: value for name, value in overrides.items() if value is not None})
    try:
        yield
    finally:
        for name, value in previous.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


def _add_common_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a subcommand to add `--config`, and `--log` if it supports file logs.

    The wrapper also expands `~` in path arguments, which shells leave alone in `--html=~/a`.
    """
    signature = inspect.signature(function)
    if "config" in signature.parameters:  # already wrapped: module-level Typer groups are reused across invocations
        return function
    options: dict[str, Any] = {"config": ConfigFile}
    if "bootstrap_servers" in signature.parameters and function.__module__ not in _KAFKA_ONLY_MODULES:
        options["log"] = LogFile

    @wraps(function)
    def wrapper(*, config: str | None, log: str | None = None, **kwargs: Any) -> Any:
        resume_gc()
        if log is not None and kwargs.get("bootstrap_servers") is not None:
            raise UsageError("--log and --bootstrap-servers cannot be used together: give one of them")
        if log is not None and kwargs.get("from_dir") is not None:
            raise UsageError("--log and --from cannot be used together: give one of them")
        kwargs = {name: _expand_paths(value) for name, value in kwargs.items()}
        arguments = {**kwargs, "log": log}
        with override_environment(config, log):
            try:
                return function(**kwargs)
            except SettingsError as error:
                raise _blame_options(error, arguments) from None
            except EpochfenceError as error:
                if hint := explain_location(get_missing(error), arguments):
                    error.args = (f"{error}{hint}",)
                raise

    # Typer discovers options from the signature and annotations, so extend both.
    extra_parameters = [
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=option)
        for name, option in options.items()
    ]
    wrapper.__signature__ = signature.replace(parameters=[*signature.parameters.values(), *extra_parameters])  # type: ignore[attr-defined]
    wrapper.__annotations__ = {**function.__annotations__, **options}
    return wrapper


def _blame_options(error: SettingsError, arguments: dict[str, Any]) -> SettingsError:
    """Name the options that the user typed. They reach the settings as keywords or, like --log, as variables."""
    problems = []
    for setting, source, advice in error.problems:
        option = _OPTION_BY_SETTING.get(setting)
        problems.append((setting, option if option and arguments.get(setting) else source, advice))
    return SettingsError(problems)


def _expand_paths(value: object) -> object:
    if isinstance(value, list):
        return [_expand_paths(item) for item in value]
    return disambiguate(expand_home(value)) if isinstance(value, Path) else value


def _prepare_commands(sub_app: typer.Typer) -> None:
    for command in sub_app.registered_commands:
        assert command.callback is not None
        command.callback = _add_common_options(command.callback)
        command.cls = CheckedCommand
        command.help = unwrap_paragraphs(inspect.getdoc(command.callback) or "")
    for group in sub_app.registered_groups:
        assert group.typer_instance is not None
        _prepare_commands(group.typer_instance)


def _hide_flag_metavars(command: Any) -> Any:
    """Typer would print `<bool>` after each flag in the help, as if the flag took a value."""
    for parameter in command.get_params(typer.Context(command, help_option_names=HELP_OPTIONS)):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
    for subcommand in getattr(command, "commands", {}).values():
        _hide_flag_metavars(subcommand)
    return command


def unwrap_paragraphs(text: str) -> str:
    """Join each paragraph and list item into one line, so that the help is wrapped to the terminal's width."""
    return re.sub(r"(?<!\n)\n(?!\n|- ) *", " ", text)
