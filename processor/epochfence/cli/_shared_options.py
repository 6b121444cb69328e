"""Lets shared options precede a subcommand, by moving them to where the parser expects them.

`--log file:a audit --json find trip-3` becomes `audit find --log file:a --json trip-3`. Scanning ends at the last
subcommand name, or at any other option or `--`, so a subcommand's own arguments are never touched.
"""

from collections.abc import Callable

SHARED_OPTIONS = ("--config", "--log", "--bootstrap-servers", "--prefix", "--json")
HELP_OPTIONS = ["-h", "--help"]
_INFORMATIONAL = (*HELP_OPTIONS, "--version", "help", "version", "completion")
"""These ignore shared options, so that they also work through an alias such as `epochfence --log file:a`."""


def move_shared_options(args: list[str], is_group: Callable[[str], bool]) -> list[str]:
    """Move --config to the front, where it applies to every subcommand, and the others after the subcommand."""
    if not any(arg.partition("=")[0] in SHARED_OPTIONS for arg in args[:2]):
        return args
    config: list[str] = []
    names: list[str] = []  # of the subcommand, such as ["audit", "find"]
    options: list[str] = []
    while not names or (len(names) == 1 and is_group(names[0])):
        if not args or args[0] in (HELP_OPTIONS if names else _INFORMATIONAL):
            return [*config, *names, *args]
        name, equals, _ = args[0].partition("=")
        length = 2 if name in SHARED_OPTIONS and name != "--json" and not equals else 1  # with its value
        if name == "--" or len(args) < length or "--" in args[:length]:
            break
        if name in SHARED_OPTIONS:
            (config if name == "--config" else options).extend(args[:length])
        elif name.startswith("-"):
            # The parser should report this option, not a shared one before it.
            end = args.index("--") if "--" in args else len(args)
            return [*config, *names, *args[:end], *options, *args[end:]]
        else:
            names.append(args[0])
        args = args[length:]
    return [*config, *names, *options, *args]
