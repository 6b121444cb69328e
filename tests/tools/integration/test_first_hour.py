"""The README, the tutorial and the quickstart, typed one after another into one shell, print what they show.

A `text` block is the output of the `sh` block before it, and `…` stands for any text. The installation is stubbed, and
`docker compose` is replaced by a processor and a publisher on the suite's broker. The shell is zsh, which is the
stricter one. Set FIRST_HOUR_SHELL=bash for the other.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from itertools import pairwise

import pytest

from tests.support.logs.file_log import end_processors
from tests.support.markdown import all_blocks
from tests.support.processes.shell import interactive_shell
from tests.support.processes.tutorial import FIRST_PAGES, README_OUTPUT, assert_output_of_the_readme, with_prefix
from tests.support.processes.verbs import ROOT, command_line, environment
from tests.support.servers import kafka_tools
from tests.support.servers.fenced import fence
from tests.support.waiting import until

pytestmark = pytest.mark.integration

STUBS = {
    "python3": 'mkdir -p "$3/bin" && touch "$3/bin/activate"',
    "pip": "test -f pyproject.toml",
    "python": f'{shlex.quote(sys.executable)} "$@"',
    "epochfence": f'{shlex.join(command_line())} "$@"',
}
CONSOLE_CONSUMER = "docker compose exec kafka /opt/kafka/bin/kafka-console-consumer.sh"


@contextmanager
def pipeline(cluster, folder):
    """Start what `docker compose up` starts, and yield its topic prefix."""
    with fence(cluster, folder) as log:
        variables = environment() | log.variables | {"XDG_STATE_HOME": str(folder)}
        with subprocess.Popen(command_line("publish", "--decisions"), env=variables) as publisher:
            try:
                until(lambda: any(folder.glob("epochfence/publish/*.db")), "the publisher has its topics", 90)
                yield log.sandbox.prefix
            finally:
                publisher.kill()


class FakeCompose(ExitStack):
    """Plays the pages' `docker compose` lines, and points their other lines at the suite's broker."""

    def __init__(self, cluster, folders):
        super().__init__()
        self.cluster, self.folders, self.prefix = cluster, folders, ""

    def translate(self, line):
        if line == "docker compose up --wait":
            self.prefix = self.prefix or self.enter_context(pipeline(self.cluster, self.folders.mktemp("pipeline")))
            return f"export EPOCHFENCE_TOPIC_PREFIX={self.prefix}"
        if line == "docker compose down --volumes":
            self.close()
            self.prefix = ""
            return "unset EPOCHFENCE_TOPIC_PREFIX"
        if line.startswith(CONSOLE_CONSUMER):
            line = line.replace(CONSOLE_CONSUMER, shlex.join(map(str, kafka_tools.console_consumer())))
        assert not line.startswith("docker"), f"no stand-in for {line}"
        line = line.replace("--topic epochfence.", f"--topic {self.prefix}")
        return line.replace("127.0.0.1:9092", self.cluster.bootstrap_servers)


def assert_shown(printed, shown):
    """Line breaks do not count, because the terminal's width sets them. An ellipsis must not hide a warning."""
    assert not re.search(r"\bevent=|Traceback|Warning|warning", printed), printed
    if shown == README_OUTPUT:
        assert_output_of_the_readme(printed)
    else:
        pattern = ".*".join(re.escape(" ".join(part.split())) for part in shown.split("…"))
        assert re.fullmatch(pattern, " ".join(printed.split())), f"the page shows:\n{shown}\nprinted:\n{printed}"


@pytest.mark.timeout(600)
def test_the_first_pages_work_one_after_another_in_one_shell(cluster, tmp_path, tmp_path_factory):
    pages = "".join((ROOT / page).read_text("utf-8") for page in FIRST_PAGES).partition("\n## Without Docker\n")[0]
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    folder = tmp_path / "var/try"
    folder.mkdir(parents=True)
    variables = environment() | {
        "XDG_STATE_HOME": str(tmp_path),
        "EPOCHFENCE_TEST_CLUSTER": "given",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",  # a reader does not have our plugins
    }
    with (
        ExitStack() as cleanup,
        FakeCompose(cluster, tmp_path_factory) as compose,
        interactive_shell(os.environ.get("FIRST_HOUR_SHELL", "zsh"), tmp_path, variables) as type_line,
    ):
        for log in "seats.epochfence", "trips.epochfence":
            cleanup.callback(end_processors, folder / log)
        for name, body in STUBS.items():
            type_line(f"{name}() {{ {body}; }}")
        for (language, code), (next_language, shown) in pairwise([*all_blocks(pages), ("", "")]):
            if language == "python":
                name = code.splitlines()[0].removeprefix("# ")
                (folder / name).write_text(with_prefix(code, compose.prefix), "utf-8")
            elif language == "sh":
                printed = ""
                for line in code.splitlines():
                    exit_code, output = type_line(compose.translate(line))
                    print(f"$ {line}\n{output}")
                    assert exit_code == line.endswith(" crash"), line
                    printed += output
                assert_shown(printed, shown if next_language == "text" else "")
    assert (folder / "incident").is_dir(), "the quickstart's export did not run"
