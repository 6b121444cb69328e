"""The default log belongs to the project that first uses it."""

import os
import re
import subprocess
import sys

PROGRAM = """
import sys
from pathlib import Path
from epochfence import Fence, fenced_idempotent

@fenced_idempotent(key="order")
def pay(order: int) -> str:
    return Path(__file__).parent.name

with Fence.start([pay], connection=sys.argv[1] or None, name=sys.argv[2] or None, tenant=None):
    print(pay(7))
"""


def test_a_second_project_is_refused_until_it_names_a_log_or_itself(tmp_path):
    env = {name: value for name, value in os.environ.items() if not name.startswith("EPOCHFENCE_")}
    env |= {"XDG_DATA_HOME": str(tmp_path), "EPOCHFENCE_BROKER_DIR": str(tmp_path / "no-broker")}

    def run(folder, connection="", name=""):
        (tmp_path / folder).mkdir(exist_ok=True)
        (tmp_path / folder / "main.py").write_text(PROGRAM)
        command = [sys.executable, f"{folder}/main.py", connection, name]
        ended = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=60, check=False)
        return ended.stdout.strip() or ended.stderr.splitlines()[-1]

    # Like an earlier release, a fence that names the file leaves it without an owner.
    (tmp_path / "epochfence").mkdir()
    assert run("shop", connection=f"file:{tmp_path}/epochfence/agent.epochfence") == "shop"
    (tmp_path / "shop" / "pyproject.toml").touch()
    assert [run("shop"), run("shop/jobs")] == ["shop", "shop"]
    own_log, moved_log = re.findall(r'connection="(.+?)"', run("clinic"))
    assert [run("clinic", own_log), run("moved", moved_log), run("bank", name="bank")] == ["clinic", "shop", "bank"]
