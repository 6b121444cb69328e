"""The rules of examples/alerts.yaml, and promtool to evaluate them."""

import shutil
import subprocess

import yaml

from tests.support.processes.verbs import ROOT
from tests.support.servers.cluster import skip_or_fail

ALERTS = ROOT / "examples/alerts.yaml"
RULES = {rule["alert"]: rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]}


def program(name):
    return shutil.which(name) or skip_or_fail(f"{name} is not installed")


def assert_alerts(folder, series, expected, query='ALERTS{alertstate="firing"}'):
    """`series`: name and labels -> a value for each minute, in promtool's notation.

    `expected`: a minute -> the names of the alerts that `query` gives then.
    """
    checks = [
        {
            "expr": f"group by (alertname) ({query})",
            "eval_time": f"{minute}m",
            "exp_samples": [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in names],
        }
        for minute, names in expected.items()
    ]
    inputs = [{"series": name, "values": values} for name, values in series.items()]
    case = {"interval": "1m", "input_series": inputs, "promql_expr_test": checks}
    path = folder / "case.yaml"
    path.write_text(yaml.safe_dump({"rule_files": [str(ALERTS)], "tests": [case]}))
    ran = subprocess.run([program("promtool"), "test", "rules", path], capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
