"""`epochfence topics` against a server that accepts connections and never answers."""

import socket
import subprocess
import sys

APPLY = """
import sys, typer
from epochfence.cli import topics
from epochfence.errors import EpochfenceError
from epochfence.log.kafka import first_connection

class Admin(first_connection.AdminClient):
    def describe_cluster(self, request_timeout):
        print(f"one request of {request_timeout:.0f} s")
        return super().describe_cluster(request_timeout=request_timeout)

first_connection.AdminClient = Admin
app = typer.Typer()
topics.register(app)
try:
    app(sys.argv[1:], standalone_mode=False)
except EpochfenceError as error:
    print(f"epochfence: {error}", file=sys.stderr)
    sys.exit(error.exit_code)
"""


def test_a_cluster_that_does_not_answer_is_one_line_and_exit_3_after_one_timeout() -> None:
    with socket.socket() as listener:  # it takes the connection and says nothing: the slowest kind of silence
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        both = [
            subprocess.Popen(
                [sys.executable, "-c", APPLY, "topics", verb, "--bootstrap-servers", address],
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
            )
            for verb in ("apply", "check")
        ]
        said = [process.communicate(timeout=60) for process in both]
    for process, (out, err) in zip(both, said, strict=True):
        assert process.returncode == 3
        assert out == "one request of 10 s\n"
        assert len(err.splitlines()) == 1, err
        assert f"at {address}: the cluster does not answer" in err
