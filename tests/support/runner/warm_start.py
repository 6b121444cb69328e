"""Starts `python -m epochfence` and some test programs from a process that has already imported their modules.

The tests start about a thousand processes, and imports take most of their time. So a *template* process imports the
modules once and forks for each start. The new process is a child of the test, with its own arguments, variables,
directory and standard streams. It gets signals, and it ends through the interpreter's usual exit.

All processes of one template have the same modules and the same hash seed. A test that depends on either has the mark
`cold_start`. `EPOCHFENCE_TEST_COLD_START=1` gives all tests ordinary starts. So does a system other than Linux.
"""

import atexit
import ctypes
import gc
import inspect
import os
import pickle
import runpy
import socket
import subprocess
import sys
import threading
from contextlib import suppress
from importlib import import_module
from pathlib import Path

IS_WANTED = sys.platform == "linux" and os.environ.get("EPOCHFENCE_TEST_COLD_START") != "1"

ColdPopen = subprocess.Popen
_ROOT = Path(__file__).parents[3]
_VERBS = (
    "main",
    "run",
    "send",
    "decisions",
    "table",
    "audit",
    "doctor",
    "repair",
    "resolve",
    "fold",
    "simulate",
    "topics",
    "mcp",
)
_COMMAND_LINE = (*(f"epochfence.cli.{verb}" for verb in _VERBS), "structlog")
_WITH_COMMAND_LINE = (
    "epochfence",
    "tests.support.programs.held_processor",
    "tests.support.programs.torn_processor",
    "tests.support.programs.leaving_processor",
)
_READ_AT_START = ("PYTHON", "LANG", "LC_", "LD_", "TZ")
"""The beginnings of variables that the interpreter reads only once. Each set of values needs its own template."""
_ONLY_COLD = ("executable", "preexec_fn", "pass_fds", "shell", "start_new_session", "uid", "gid", "gids")
_PR_SET_CHILD_SUBREAPER = 36
_REQUEST_BYTES = 1 << 20


def _imports_of(command):
    """The modules that a template imports for this command. None: the command has no template."""
    match command:
        case [sys.executable, "-m", "tests.support.frameworks.process", framework, *_]:
            return (f"tests.support.frameworks.on_{framework}", "structlog")
        case [sys.executable, "-m", "tests.support.mcp_peers.mcp_url_server", *_]:
            return ("mcp.server.mcpserver", "uvicorn")
        case [sys.executable, "-m", "tests.support.programs.view_process", *_]:
            return ("epochfence.clients.reading.sql_view", "epochfence.clients.connections.kafka", "structlog")
        case [sys.executable, "-m", "tests.support.programs.finishing_agent", *_]:
            return ("epochfence.agents.fence", "epochfence.clients.connections.kafka", "structlog")
        case [sys.executable, "-m", "epochfence", "mcp", "login" | "logout", *_]:
            return (*_COMMAND_LINE, "epochfence.mcp_proxy.transport.login")
        case [sys.executable, "-m", "epochfence", "mcp", "status" | "check" | "probe", *_]:
            return (*_COMMAND_LINE, "epochfence.mcp_proxy.status", "epochfence.testing.probing.mcp.probe")
        case [sys.executable, "-m", module, *_] if module in _WITH_COMMAND_LINE:
            return _COMMAND_LINE
    return None


class WarmPopen(ColdPopen):
    """A `subprocess.Popen` that uses a template where it can."""

    def _execute_child(self, *values):
        given = inspect.signature(super()._execute_child).bind(*values).arguments
        imports = _imports_of(given["args"])
        streams = [given[name] for name in ("p2cread", "c2pwrite", "errwrite")]
        streams = [inherited if stream == -1 else stream for inherited, stream in enumerate(streams)]
        is_unusual = any(given[name] for name in _ONLY_COLD) or given["process_group"] != -1
        if imports is None or is_unusual or any(map(os.isatty, streams)):
            return super()._execute_child(*values)
        named = os.environ if given["env"] is None else given["env"]
        variables = {name: os.fsdecode(value) for name, value in named.items()}
        request = (list(map(os.fsdecode, given["args"][2:])), variables, str(Path(given["cwd"] or ".").resolve()))
        with _lock:
            self.pid = _template(imports, variables).fork(request, streams)
        self._child_created = True
        pipes = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
        return self._close_pipe_fds(*(given[name] for name in pipes))


class _Template:
    """The test's side of a template process, which ends with the test's process."""

    def __init__(self, imports, variables):
        self._link, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        command = [sys.executable, "-m", __name__, str(theirs.fileno()), *imports]
        # Python's streams remember whether they can seek. Those of pipes cannot, and so they fit every later file.
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        with theirs:
            self._process = ColdPopen(command, cwd=_ROOT, env=variables, pass_fds=[theirs.fileno()], **pipes)
        atexit.register(self._process.kill)
        self._answer()

    def fork(self, request, streams):
        """Start a process and return its id.

        1. This process asks Linux for the orphans among its descendants.
        2. The template forks twice, and the process in the middle ends. So the new process becomes our child.
        3. This process stops asking, because it does not wait for other orphans.
        """
        prctl = ctypes.CDLL(None).prctl
        assert prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0
        try:
            socket.send_fds(self._link, [pickle.dumps(request)], streams)
            pid = int(self._answer())
            self._answer()
            return pid
        finally:
            prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)

    def _answer(self):
        answer = self._link.recv(64)
        assert answer, f"the template has ended: {self._process.communicate()[1].decode()}"
        return answer


_lock = threading.Lock()
_templates = {}


def _template(imports, variables):
    at_start = {name: value for name, value in variables.items() if name.startswith(_READ_AT_START)}
    key = (os.getpid(), imports, frozenset(at_start.items()))
    if key not in _templates:
        _templates[key] = _Template(imports, at_start)
    return _templates[key]


# ---- in the template ----------------------------------------------------------------------------------------------


def _fork_for_each_request(link):
    """Returns only in a new process, with its request and its streams."""
    while True:
        link.send(b"ready")
        request, streams, _, _ = socket.recv_fds(link, _REQUEST_BYTES, 3)
        if not request:
            os._exit(0)
        if (middle := os.fork()) == 0:
            middle = os.getpid()
            if pid := os.fork():
                link.send(b"%d" % pid)
                os._exit(0)
            while os.getppid() == middle:
                os.sched_yield()
            return pickle.loads(request), streams
        os.waitpid(middle, 0)
        for stream in streams:
            os.close(stream)


def _main(descriptor, *imports):
    gc.disable()
    for name in imports:
        with suppress(ImportError):  # if the program needs the module, it raises the error itself
            import_module(name)
    gc.freeze()
    with socket.socket(fileno=int(descriptor)) as link:
        (arguments, variables, directory), streams = _fork_for_each_request(link)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(variables)
    sys.path[0], sys.argv[:] = directory, arguments
    gc.enable()
    runpy.run_module(arguments[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _main(*sys.argv[1:])
