"""`topics acls`: the rights of each role, as commands and as Strimzi's users. No cluster."""

import json
import shlex

import pytest
import yaml
from typer.testing import CliRunner

from epochfence.cli.main import app
from epochfence.errors import UsageError
from epochfence.log.kafka.acls_by_role import ROLES, Acl, get_required_acls
from epochfence.operations.acls import parse_principals, parse_roles


@pytest.fixture(autouse=True)
def no_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("EPOCHFENCE_BOOTSTRAP_SERVERS", raising=False)


def said(*arguments: str) -> str:
    result = CliRunner().invoke(app, ["topics", "acls", *arguments], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def test_only_the_processor_and_a_repair_may_write_decisions() -> None:
    write = Acl("topic", "e.decisions", "WRITE")
    assert [role for role in ROLES if write in get_required_acls(role, "e.")] == ["processor", "repair"]


def test_a_client_has_no_right_to_speak_for_another() -> None:
    spoken = {
        role: {
            right.name
            for right in get_required_acls(role, "")
            if (right.resource_type, right.operation) == ("topic", "WRITE")
        }
        for role in ROLES
    }
    assert spoken["planner"] == {"tool-calls", "timeouts", "results"}  # results, for the tools that it runs itself
    assert spoken["gateway"] == {"results"}
    assert spoken["compensator"] == {"compensations"}
    assert spoken["reader"] == spoken["auditor"] == set()


def test_the_commands_say_every_right_and_no_other() -> None:
    script = [shlex.split(line) for line in said("--prefix", "e.").splitlines() if not line.startswith("#")]
    commanded = set()
    for words in script:
        assert words[:5] == ["kafka-acls", "--bootstrap-server", "localhost:9092", "--add", "--allow-principal"]
        user, options = words[5], list(zip(words[6::2], words[7::2], strict=True))
        pattern = dict(options).get("--resource-pattern-type", "literal")
        operations = [value for name, value in options if name == "--operation"]
        resources = [(name, value) for name, value in options if name in ("--topic", "--group", "--transactional-id")]
        commanded |= {(user, kind, name, pattern, operation) for kind, name in resources for operation in operations}
    needed = {
        (
            f"User:{role}",
            "--" + right.resource_type.replace(" ", "-"),
            right.name,
            "prefixed" if right.prefixed else "literal",
            "".join(word.capitalize() for word in right.operation.split("_")),
        )
        for role in ROLES
        for right in get_required_acls(role, "e.")
    }
    assert commanded == needed


def test_strimzis_users_have_the_same_rights() -> None:
    options = ("--role", "reader", "--principal", "alice", "--format", "strimzi", "--strimzi-cluster", "events")
    (user,) = yaml.safe_load_all(said(*options, "--prefix", "e."))
    assert (user["apiVersion"], user["kind"]) == ("kafka.strimzi.io/v1", "KafkaUser")
    assert user["metadata"] == {"name": "alice", "labels": {"strimzi.io/cluster": "events"}}
    rules = user["spec"]["authorization"]["acls"]
    decisions = {"type": "topic", "name": "e.decisions", "patternType": "literal"}
    views = {"type": "group", "name": "e.view.", "patternType": "prefix"}
    assert [rule["operations"] for rule in rules if rule["resource"] in (decisions, views)] == [["Read"], ["Read"]]
    assert len(rules) == len(get_required_acls("reader", "e."))


def test_json_is_a_right_a_line() -> None:
    lines = [json.loads(line) for line in said("--role", "processor", "--json", "--prefix", "").splitlines()]
    assert len(lines) == len(get_required_acls("processor", ""))
    # Without a prefix the slots' names may be any.
    assert lines[-1] == {
        "role": "processor",
        "principal": "User:processor",
        "resource_type": "TRANSACTIONAL_ID",
        "resource_name": "*",
        "pattern_type": "LITERAL",
        "operation": "WRITE",
    }


def test_principals_are_assigned_to_their_roles() -> None:
    assert parse_principals(["planner"], []) == {"planner": ["User:planner"]}
    assert parse_principals(["planner"], ["User:CN=a,O=b", "c"]) == {"planner": ["User:CN=a,O=b", "User:c"]}
    both = parse_principals(["planner", "gateway"], ["gateway=g"])
    assert both == {"planner": ["User:planner"], "gateway": ["User:g"]}
    for wrong in ("g", "admin=g", "gateway="):
        with pytest.raises(UsageError, match=wrong):
            parse_principals(["planner", "gateway"], [wrong])
    with pytest.raises(UsageError, match=r"unknown --role boss.*planner"):
        parse_roles(["boss"])


def test_a_principal_with_two_roles_is_one_strimzi_user_with_the_rights_of_both() -> None:
    users = yaml.safe_load_all(said("--principal=planner=shop", "--principal=compensator=shop", "--format=strimzi"))
    (agent,) = (user for user in users if user["metadata"]["name"] == "shop")
    rules = agent["spec"]["authorization"]["acls"]
    rights = {*get_required_acls("planner", "epochfence."), *get_required_acls("compensator", "epochfence.")}
    assert sum(len(rule["operations"]) for rule in rules) == len(rights)


def test_the_name_in_a_certificate_is_a_strimzi_user_with_tls() -> None:
    user = yaml.safe_load(said("--role=reader", "--principal=User:CN=agent", "--format=strimzi"))
    assert (user["metadata"]["name"], user["spec"]["authentication"]) == ("agent", {"type": "tls"})


@pytest.mark.parametrize("principal", ["User:CN=a,O=b", "Alice", "Group:readers", "User:*"])
def test_a_principal_that_strimzi_cannot_make_is_refused(principal: str) -> None:
    with pytest.raises(UsageError, match="cannot be a KafkaUser"):
        said("--role=reader", f"--principal={principal}", "--format=strimzi")


def test_the_commands_can_log_in() -> None:
    lines = [line for line in said("--command-config", "my admin.properties").splitlines() if line[0] != "#"]
    assert {tuple(shlex.split(line)[3:5]) for line in lines} == {("--command-config", "my admin.properties")}
