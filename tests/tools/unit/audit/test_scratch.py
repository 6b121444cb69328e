import subprocess
import sys

from epochfence.audit.backups.scratch import ScratchDirectory
from tests.support.waiting import until

HOLDER = """
import sys
from epochfence.audit.backups.scratch import ScratchDirectory

scratch = ScratchDirectory()
(scratch.path / "download").write_text("arguments")
print(scratch.path.name, flush=True)
sys.stdin.read()
"""


def test_the_copy_of_a_killed_process_is_deleted_and_no_other(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    (tmp_path / "epochfence-backup-of_0_9_0").mkdir()
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "notes").touch()
    (tmp_path / "epochfence-backup-link.scratch").symlink_to("mine")
    others = set(tmp_path.iterdir())
    with subprocess.Popen([sys.executable, "-c", HOLDER], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        copy = tmp_path / holder.stdout.readline().decode().strip() / "download"
        first = ScratchDirectory()
        assert copy.exists()
        holder.kill()
    until(lambda: not copy.parent.exists())
    (tmp_path / "epochfence-backup-before_a_power_failure.scratch").mkdir()
    ScratchDirectory().close()
    assert set(tmp_path.iterdir()) == {*others, first.path}
    assert (tmp_path / "mine" / "notes").exists()
    first.close()
