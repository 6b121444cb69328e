"""Several logs share a cluster: what `topics` prints for one must not replace or cover another in silence."""

import json
import re
from itertools import combinations

import pytest
import yaml
from typer.testing import CliRunner

from epochfence.cli.main import app
from epochfence.log.kafka.acls_by_role import ROLES

PREFIXES = [
    *("epochfence.", "epochfence2.", "epochfence", "epochfence-", "epochfence.v2.", ""),
    *("shop.", "Shop.", "shop-", "shop_", "shop", "shop2", "shop..", "shop.eu.", "shop-eu.", "shop_eu."),
    *("decision-", ".", "-a.", "7", "x" * 199 + ".", "X" * 200),
]


def run(*words):
    result = CliRunner().invoke(app, ["topics", *words])
    assert result.exit_code == 0, result.exception
    return result


def print_users(*options):
    result = run("acls", "--format=strimzi", *options)
    return [user["metadata"]["name"] for user in yaml.load_all(result.stdout, yaml.CSafeLoader)], result.stderr


def is_kubernetes_name(name):
    labels = name.split(".")
    return len(name) <= 253 and all(re.fullmatch("[-a-z0-9]+", each) and each == each.strip("-") for each in labels)


def test_no_two_logs_share_a_kubernetes_resource():
    users, topics = [], []
    for prefix in PREFIXES:
        users += print_users(f"--prefix={prefix}")[0]
        printed = run("print", "--for=strimzi", "--outcomes", "--decisions", f"--prefix={prefix}").stdout
        topics += [topic["metadata"]["name"] for topic in yaml.load_all(printed, yaml.CSafeLoader)]
    assert len(set(users)) == len(PREFIXES) * len(ROLES)
    assert len(set(topics)) == len(topics)
    assert [name for name in users + topics if not is_kubernetes_name(name)] == []


def test_the_users_of_the_default_log_keep_their_names():
    assert print_users() == (list(ROLES), "")


def test_a_log_with_another_prefix_is_told_how_to_keep_its_users():
    names, warning = print_users("--prefix=shop.")
    assert names == [f"shop.{role}" for role in ROLES]
    assert "--user-prefix ''" in warning
    assert print_users("--prefix=shop.", "--user-prefix", "") == (list(ROLES), "")
    assert print_users("--prefix=shop.", "--user-prefix", "shop.") == (names, "")


def test_a_user_that_is_named_by_hand_keeps_its_name_and_gets_a_warning():
    names, warning = print_users("--prefix=shop.", "--role=agent", "--principal=bot")
    assert (names, "replaces" in warning) == (["bot"], True)
    assert print_users("--prefix=shop.", "--role=agent", "--principal=shop.agent") == (["shop.agent"], "")


def test_kafka_acls_only_add_so_their_principals_stay():
    assert "--allow-principal User:agent " in run("acls", "--prefix=shop.", "--role=agent").stdout
    assert "--allow-principal User:a.agent " in run("acls", "--user-prefix=a.", "--role=agent").stdout


def covers(acl, other):
    if acl["resource_type"] != other["resource_type"]:
        return False
    name, other_name = acl["resource_name"], other["resource_name"]
    return name in ("*", other_name) or (acl["pattern_type"] == "PREFIXED" and other_name.startswith(name))


def test_acls_that_reach_another_log_come_with_a_warning():
    printed = {prefix: run("acls", "--json", f"--prefix={prefix}") for prefix in PREFIXES}
    acls = {prefix: [json.loads(line) for line in printed[prefix].stdout.splitlines()] for prefix in PREFIXES}
    resources = {prefix: {(a["resource_name"], a["resource_type"]): a for a in acls[prefix]} for prefix in PREFIXES}
    overlapping = [
        (first, second)
        for first, second in combinations(PREFIXES, 2)
        if any(covers(a, b) or covers(b, a) for a in resources[first].values() for b in resources[second].values())
    ]
    warned = {prefix for prefix in PREFIXES if "transactional ids" in printed[prefix].stderr}
    assert ("shop.", "shop.eu.") in overlapping
    assert [pair for pair in overlapping if not warned & set(pair)] == []
    assert not warned & {"epochfence.", "epochfence2.", "shop.", "shop-eu."}


@pytest.mark.parametrize(
    ("principals", "problem"),
    [
        (["a..b"], "cannot be a KafkaUser"),
        (["a.-b"], "cannot be a KafkaUser"),
        (["a" * 254], "cannot be a KafkaUser"),
        (["CN=" + "a" * 65], "at most 64"),
        (["a", "CN=a"], "the same KafkaUser"),
    ],
)
def test_a_user_that_kubernetes_or_strimzi_would_not_keep_is_refused(principals, problem):
    options = [f"--principal=User:{principal}" for principal in principals]
    assert problem in str(
        CliRunner().invoke(app, ["topics", "acls", "--format=strimzi", "--role=agent", *options]).exception
    )


def test_the_longest_names_are_accepted():
    options = f"--principal=User:CN={'a' * 64}", f"--principal=User:{'b' * 253}"
    assert print_users("--role=agent", *options)[0] == ["a" * 64, "b" * 253]
