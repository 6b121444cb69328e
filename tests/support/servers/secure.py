"""A broker with TLS, a user for each role and default deny, as `epochfence broker start --secure` makes it."""

import json
import os
import subprocess
import time
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ResourcePatternType,
    ResourceType,
)

from epochfence.broker import LocalBroker
from epochfence.log.kafka.acls_by_role import Acl
from epochfence.settings import Settings, load_settings
from tests.support.processes.processor_process import RunningProcessor
from tests.support.processes.verbs import command_line, environment
from tests.support.servers.cluster import START_TIMEOUT_S, Cluster, skip_or_fail
from tests.support.servers.topic_changes import set_topic

SHARED_VARIABLE = "EPOCHFENCE_TEST_SECURE_BROKER"
"""The directory of a secure broker that runs already: for who runs these tests again and again."""
PREFIX = "epochfence."
_TIMEOUT_S = 90.0


@dataclass(frozen=True)
class SecureBroker:
    """One that runs. Each role has a folder whose epochfence.toml is its settings."""

    directory: Path
    bootstrap: str
    admin: AdminClient
    """May do everything."""

    def folder(self, role: str, **settings: str | int) -> Path:
        """The folder of a role, made anew; `settings` are added to the file."""
        folder = self.directory / "roles" / role
        folder.mkdir(parents=True, exist_ok=True)
        written = (self.directory / "clients" / f"{role}.toml").read_text("utf-8")
        more = "".join(f"{name} = {json.dumps(value)}\n" for name, value in settings.items())
        (folder / "epochfence.toml").write_text(more + written, "utf-8")
        return folder

    def settings(self, role: str, **kafka: Any) -> Settings:
        """The settings of a role for a client in this process. `kafka`: changes to [kafka], None takes one away."""
        written = tomllib.loads((self.directory / "clients" / f"{role}.toml").read_text("utf-8"))
        options = {**written["kafka"], **{name.replace("_", "."): value for name, value in kafka.items()}}
        kept = {name: value for name, value in options.items() if value is not None}
        return load_settings(bootstrap_servers=written["bootstrap_servers"], kafka=kept)

    def verb(self, role: str, *arguments: str, stdin: str = "") -> "subprocess.CompletedProcess[str]":
        """A verb as the user of a role."""
        return subprocess.run(
            command_line(*arguments),
            input=stdin,
            capture_output=True,
            text=True,
            timeout=_TIMEOUT_S,
            cwd=self.folder(role),
            env=environment(),
            check=False,
        )

    def processor(self, directory: Path, **settings: str | int) -> RunningProcessor:
        """`epochfence run` as the processor's user, not started yet."""
        folder = self.folder("processor", **settings)
        return RunningProcessor(Cluster(self.bootstrap, "secure"), PREFIX, directory, cwd=folder)

    def set_topic(self, topic: str, setting: str, value: str) -> None:
        """Set one of Kafka's settings of a topic."""
        set_topic(self.admin, topic, setting, value)

    @contextmanager
    def without(self, role: str, right: Acl) -> Iterator[None]:
        """The role lacks this right for a while."""
        binding = _binding(role, right)
        self._take(binding)
        try:
            yield
        finally:
            self._give(binding)

    @contextmanager
    def allowing(self, role: str, right: Acl) -> Iterator[None]:
        """The role has this further right for a while."""
        binding = _binding(role, right)
        self._give(binding)
        try:
            yield
        finally:
            self._take(binding)

    def _give(self, binding: AclBinding) -> None:
        for given in self.admin.create_acls([binding]).values():
            given.result(60)
        self._until(lambda there: binding in there)

    def _take(self, binding: AclBinding) -> None:
        place = binding.restype, binding.name, binding.resource_pattern_type
        wanted = AclBindingFilter(*place, binding.principal, "*", binding.operation, AclPermissionType.ALLOW)
        (taken,) = self.admin.delete_acls([wanted]).values()
        assert len(taken.result(60)) == 1, f"there never was {binding}"
        self._until(lambda there: binding not in there)

    def _until(self, seen: Any) -> None:
        """A broker hears of a changed right a moment after the controller."""
        any_name: Any = None
        everything = AclBindingFilter(
            ResourceType.ANY,
            any_name,
            ResourcePatternType.ANY,
            any_name,
            any_name,
            AclOperation.ANY,
            AclPermissionType.ANY,
        )
        deadline = time.monotonic() + 60
        while not seen(self.admin.describe_acls(everything).result(60)):
            assert time.monotonic() < deadline, "the broker has not heard of the right"


def _place(right: Acl) -> tuple[ResourceType, str, ResourcePatternType]:
    pattern = ResourcePatternType.PREFIXED if right.prefixed else ResourcePatternType.LITERAL
    return ResourceType[right.resource_type.upper().replace(" ", "_")], right.name, pattern


def _binding(role: str, right: Acl) -> AclBinding:
    return AclBinding(*_place(right), f"User:{role}", "*", AclOperation[right.operation], AclPermissionType.ALLOW)


@contextmanager
def provide(directory: Path) -> Iterator[SecureBroker]:
    """Started in `directory`, and stopped at the end; or the one in the directory that SHARED_VARIABLE names."""
    shared = os.environ.get(SHARED_VARIABLE)
    if shared:
        yield _started(Path(shared))
        return
    local = LocalBroker(directory)
    missing = local.missing()
    if missing:
        skip_or_fail(missing)
    try:
        local.start(START_TIMEOUT_S, secure=True)
        yield _started(directory)
    finally:
        local.stop()


def _started(directory: Path) -> SecureBroker:
    """As a person would, who sees no difference where it runs already: it sets the users and their rights."""
    started = subprocess.run(
        command_line("broker", "start", "--secure", "--json", f"--directory={directory}"),
        capture_output=True,
        text=True,
        timeout=_TIMEOUT_S,
        env=environment(),
        check=False,
    )
    assert started.returncode == 0, started.stderr
    return SecureBroker(directory, json.loads(started.stdout)["bootstrap_servers"], LocalBroker(directory).admin())
