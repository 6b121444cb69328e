"""A new process resumes an old chat with a few searches in Kafka, however many calls the chat has made."""

import json
import subprocess
import sys

from bench.harness.processes import ROOT
from tests.support.servers.sandbox import Sandbox

COUNT_SEARCHES = """
import asyncio, sys
from bench.harness.stage import Stage
from bench.turns.counts import on_kafka
from epochfence.settings import load_settings

stage = Stage(load_settings(bootstrap_servers=sys.argv[1], topic_prefix=sys.argv[2]), sys.argv[1])
print(list(asyncio.run(on_kafka(stage, few=True)).values()))
"""


def test_the_searches_do_not_grow_with_the_calls(cluster, prefix, tmp_path):
    with Sandbox(cluster, prefix, tmp_path, partitions=1).apply() as sandbox:
        processor = sandbox.processor()
        processor.start()
        processor.wait_ready()
        command = [sys.executable, "-c", COUNT_SEARCHES, sandbox.bootstrap, sandbox.prefix]
        printed = subprocess.check_output(command, cwd=ROOT, text=True)
    assert json.loads(printed.splitlines()[-1]) == [2, 2], printed
