"""Public MCP servers, the TypeScript SDK and the conformance suite, installed once under build/ from ../node."""

import fcntl
import hashlib
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.servers.cluster import skip_or_fail

ROOT = Path(__file__).resolve().parents[3]
FOLDER = ROOT / "tests" / "support" / "node"
BUILT = ROOT / "build" / "node"
INSTALL_TIMEOUT_S = 240


def packages(part: str = "") -> Path:
    """The folder that has `node_modules` for tests/support/node, or for a folder in it.

    If this machine lacks something, the test is skipped, or fails where no suite may be skipped.
    """
    if shutil.which("node") is None or shutil.which("npm") is None:
        skip_or_fail("there is no Node.js with npm")
    wanted = [FOLDER / part / "package.json", FOLDER / part / "package-lock.json"]
    built = BUILT.with_name(f"node-{part}") if part else BUILT
    mark = built / "installed"
    digest = hashlib.sha256(b"".join(path.read_bytes() for path in wanted)).hexdigest()
    with _alone_in(built):
        if not mark.exists() or mark.read_text() != digest:
            for path in wanted:
                shutil.copy(path, built)
            if why := _failure_of(["npm", "ci", "--no-audit", "--no-fund", "--ignore-scripts"], built):
                skip_or_fail(f"npm cannot install {wanted[0].relative_to(ROOT)}: {why}")
            mark.write_text(digest)
    return built


def node_22() -> str:
    """Node.js 22 or newer: the one on the PATH, or one under build/, from conda-forge or else from npm."""
    built = BUILT.with_name("node-22")
    places = [shutil.which("node"), built / "conda/bin/node", built / "node_modules/node/bin/node"]
    from_conda = ["create", "--yes", "--prefix", str(built / "conda"), "--override-channels", "-c", "conda-forge"]
    ways = [[program, *from_conda, "nodejs=22"] for program in ("micromamba", "mamba", "conda")]
    ways.append(["npm", "install", "--no-audit", "--no-fund", "--prefix", str(built), "node@22"])
    ways, why = [way for way in ways if shutil.which(way[0])], "there is no micromamba, conda or npm"
    with _alone_in(built):
        while not (found := next((str(one) for one in places if one and _version_of(one) >= 22), None)):
            if not ways:
                skip_or_fail(f"Node.js 22 cannot be installed: {why}")
            why = _failure_of(ways.pop(0), built)
    return found


def _version_of(node: str | Path) -> int:
    try:
        return int(subprocess.check_output([node, "--version"], text=True).lstrip("v").partition(".")[0])
    except (OSError, ValueError, subprocess.CalledProcessError):
        return 0


@contextmanager
def _alone_in(folder: Path) -> Iterator[None]:
    """Two tests may run at once."""
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _failure_of(command: list[str], folder: Path) -> str:
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=INSTALL_TIMEOUT_S, check=False)
    return (done.stderr.strip()[:2000] or "it failed") if done.returncode else ""


def script(name: str, *arguments: str) -> list[str]:
    """The command of a program in tests/support/node. It runs beside the packages, where it finds them."""
    return ["node", str(shutil.copy(FOLDER / name, packages())), *arguments]


def server(name: str, *arguments: str) -> list[str]:
    """The command of one of the public servers."""
    return ["node", str(packages() / "node_modules/@modelcontextprotocol" / name / "dist/index.js"), *arguments]
