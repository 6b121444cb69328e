"""The pinned versions cover the project's requirements, and work with any package index."""

import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[4]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
EXTRAS = PYPROJECT["project"]["optional-dependencies"]


def pins_in(name):
    """An option or an address is no requirement with one version, so it raises here."""
    pins = {}
    for line in (ROOT / "constraints" / name).read_text("utf-8").splitlines():
        if not line.startswith("#"):
            pin = Requirement(line)
            (exact,) = pin.specifier
            assert exact.operator == "=="
            pins[pin.name] = exact.version
    return pins


@pytest.mark.parametrize("extra", EXTRAS)
def test_each_requirement_is_pinned_within_its_range(extra):
    pins = pins_in("google-adk.txt" if extra == "google-adk" else "main.txt")
    lines = [*PYPROJECT["build-system"]["requires"], *PYPROJECT["project"]["dependencies"], *EXTRAS[extra]]
    for requirement in map(Requirement, lines):
        if requirement.name != "epochfence":
            version = pins.get(canonicalize_name(requirement.name))
            assert version is not None, f"{requirement}: run `make lock UPGRADE=`"
            assert version in requirement.specifier
