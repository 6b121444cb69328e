"""The Kafka lines of the README and the quickstart run as they stand, apart from the prefix and the address."""

import subprocess

import pytest

from tests.support.markdown import blocks
from tests.support.processes import tutorial
from tests.support.processes.verbs import ROOT, command_line, environment
from tests.support.servers import kafka_tools
from tests.support.servers.fenced import fence
from tests.support.waiting import until

pytestmark = pytest.mark.integration

QUICKSTART = (ROOT / "docs/guides/kafka-quickstart.md").read_text("utf-8")


@pytest.fixture
def pipeline(cluster, tmp_path):
    """What `docker compose up` starts. Gives the topic prefix and the reader's variables."""
    with fence(cluster, tmp_path) as log:
        variables = (
            environment() | log.variables | {"XDG_STATE_HOME": str(tmp_path), "EPOCHFENCE_TEST_CLUSTER": "given"}
        )
        with subprocess.Popen(command_line("publish", "--decisions"), env=variables) as publisher:
            try:
                until(lambda: any(tmp_path.glob("epochfence/publish/*.db")), "the publisher has its topics", 90)
                yield log.sandbox.prefix, variables
            finally:
                publisher.kill()


def test_the_quickstart(pipeline, tmp_path):
    prefix, variables = pipeline
    for program in blocks(QUICKSTART, "python"):
        name = program.splitlines()[0].removeprefix("# ")
        (tmp_path / name).write_text(tutorial.with_prefix(program, prefix), "utf-8")
    page = QUICKSTART.replace("--topic epochfence.", f"--topic {prefix}")
    page = page.replace("127.0.0.1:9092", variables["EPOCHFENCE_BOOTSTRAP_SERVERS"])
    programs = {"kafka-console-consumer": kafka_tools.console_consumer()}
    assert tutorial.type_commands(page, tmp_path, variables, programs) == 8


def test_each_step_of_the_readme_shows_something(pipeline, tmp_path):
    prefix, variables = pipeline
    programs = blocks(tutorial.README_ON_KAFKA, "python")
    for name, program in zip(("produce.py", "consume.py", "test_readme.py"), programs, strict=True):
        (tmp_path / name).write_text(tutorial.with_prefix(program, prefix), "utf-8")
    outcome = programs[1].partition("  # ")[2].splitlines()[0]
    typed = f"$ python produce.py\n$ python consume.py\n{outcome}\n"
    (replay,) = blocks(tutorial.README_ON_KAFKA, "sh")
    for line, shown in zip(replay.splitlines(), ("OPEN…FENCE", "order-7…FENCE", "2 decisions"), strict=True):
        typed += f"$ {line.partition('#')[0]}\n…{shown}…\n"
    typed += "$ python -m pytest test_readme.py\n…1 passed…\n"
    assert tutorial.type_commands(f"```console\n{typed}```", tmp_path, variables) == 6
