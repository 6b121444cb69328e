"""A program forks while its threads use journals and a log in a file: its children can use both."""

import subprocess
import sys
from pathlib import Path

FORKS = """
import os, signal, sys, threading, time
from pathlib import Path
from epochfence.clients import FileJournal, MemoryJournal
from epochfence.log.file.database import LogFile

folder = Path(sys.argv[1])
LogFile(folder / "log", writable=True).close()

def use(number):
    with FileJournal(folder / f"journal-{number}") as journal:
        while True:
            journal.starts("topic", "runner", "owner")
            journal.run(lambda execute: execute("SELECT 1", {}).fetchall())
            MemoryJournal().close()
            with LogFile(folder / "log") as log:
                list(log.read_rows("schemas", 0, 0, 1000))

for number in range(3):
    threading.Thread(target=use, args=(number,), daemon=True).start()
hung = 0
for _ in range(20):
    child = os.fork()
    if child == 0:
        signal.alarm(10)
        MemoryJournal().close()
        with LogFile(folder / "log") as log:
            assert log.end_offset("schemas", 0)
        os._exit(0)
    if os.waitpid(child, 0)[1]:
        hung += 1
        break
print("hung:", hung, flush=True)
os._exit(0)
"""

WAITS = """
import os, sqlite3, sys, threading, time
from epochfence.clients import FileJournal, MemoryJournal

with FileJournal(sys.argv[1]) as journal:
    other = sqlite3.connect(sys.argv[1], isolation_level=None)
    other.execute("BEGIN IMMEDIATE")
    waits = threading.Thread(target=journal.run, args=(lambda execute: os.fork() or os._exit(0),))
    waits.start()
    child = os.fork()
    if child == 0:
        MemoryJournal().close()
        os._exit(0)
    print(os.waitpid(child, 0)[1], waits.is_alive(), flush=True)
    other.execute("ROLLBACK")
    waits.join()
"""


def run(program: str, path: Path) -> str:
    done = subprocess.run(
        [sys.executable, "-c", program, str(path)], capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_a_child_opens_journals_and_logs_while_its_parents_threads_use_others(tmp_path: Path) -> None:
    assert run(FORKS, tmp_path) == "hung: 0\n"


def test_a_fork_does_not_wait_for_another_processes_transaction_or_for_its_own_thread(tmp_path: Path) -> None:
    assert run(WAITS, tmp_path / "journal") == "0 True\n"
