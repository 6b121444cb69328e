"""Says how each option is written. The text is derived from its declaration, so a new option needs at most a sample."""

from typing import Any

_SAMPLES = {
    "AGE": "90d",
    "BYTES": "1000000",
    "CALL_ID": "step/trip-7/1/a/0",
    "DURATION": "7d",
    "MS": "60000",
    "N": "2",
    "SECONDS": "30",
    "TIME": "2h",
    "--bootstrap-servers": "kafka-1:9092,kafka-2:9092",
    "--break": "final",
    "--config": "epochfence.toml",
    "--control": "no-fence",
    "--conversation": "trip-7",
    "--exec": "'echo \"$CALL_TEXT\"'",
    "--html": "page.html",
    "--inject": "happy_success",
    "--listen": "127.0.0.1:8080",
    "--log": "file:agent.epochfence",
    "--move": "results:0:17=before:timeouts:0:3",
    "--note": "'refunded by hand'",
    "--orphans": "REPORT",
    "--outcome": "needs-a-person",
    "--policy": "REPLAY",
    "--prefix": "shop.",
    "--status": "ESCALATED",
    "--tool": "charge",
    "--without": "results:0:17",
}
"""Option or metavar -> a valid value. Other options show their metavar, such as FILE."""


def describe_form(option: Any) -> str:
    name = option.opts[0]
    if option.is_flag:
        redirect = " To save the output, add `> FILE`." if (option.help or "").startswith("Print") else ""
        return f"{name} takes no value.{redirect}"
    sample = _SAMPLES.get(name) or _SAMPLES.get(option.metavar) or option.metavar or "VALUE"
    several = " For several values, repeat the option." if option.multiple else ""
    return f"{name} takes one value, as in `{name} {sample}`.{several}"
