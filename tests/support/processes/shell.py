"""An interactive, unconfigured shell on a terminal of 80 columns, for tests that type the lines of a page."""

import os
import pty
import re
import select
import shutil
import signal
import subprocess
import termios
from contextlib import contextmanager

from tests.support.servers.cluster import skip_or_fail

# Without a line editor nothing is echoed, and without job control all commands stay in the shell's process group.
OPTIONS = {"bash": ["--norc", "--noediting", "-i", "+m"], "zsh": ["-f", "-i", "+m", "+Z", "+o", "promptcr"]}
PROMPTS = {"bash": "<exit $?>", "zsh": "<exit %?>"}


@contextmanager
def interactive_shell(name, folder, variables):
    """Yield a function that types one line, and returns its exit code and its output, including stderr."""
    command = [shutil.which(name) or skip_or_fail(f"{name} is not installed"), *OPTIONS[name]]
    keyboard, terminal = pty.openpty()
    termios.tcsetwinsize(terminal, (24, 80))
    attributes = termios.tcgetattr(terminal)
    attributes[3] &= ~(termios.ECHO | termios.ICANON)  # canonical mode limits the length of a line
    termios.tcsetattr(terminal, termios.TCSANOW, attributes)

    def type_line(line):
        os.write(keyboard, f"{line}\n".encode())
        output = b""
        while not (prompt := re.search(rb"<exit (\d+)>", output)):
            assert select.select([keyboard], [], [], 120)[0], f"{line} hangs after {output!r}"
            output += os.read(keyboard, 65536)
        return int(prompt[1]), re.sub(r"\x1b\[[\d;?]*[a-zA-Z]", "", output[: prompt.start()].decode())

    variables = variables | {"TERM": "dumb", "HISTFILE": ""}
    streams = {"stdin": terminal, "stdout": terminal, "stderr": terminal}
    with subprocess.Popen(command, cwd=folder, env=variables, start_new_session=True, **streams) as shell:
        try:
            type_line(f"PS1='{PROMPTS[name]}'")
            yield type_line
        finally:
            os.killpg(shell.pid, signal.SIGKILL)
            os.close(keyboard)
            os.close(terminal)
