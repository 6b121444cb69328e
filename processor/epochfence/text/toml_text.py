"""A minimal TOML writer, since the standard library can only read TOML, and advice on its syntax errors."""

import json
import re
import tomllib
from collections.abc import Mapping
from typing import Any

_FIX_BY_TOML_ERROR = {
    "Unescaped|Invalid hex": "Put patterns and other text with backslashes in single quotes, such as '\\d+'",
    "Invalid value": 'Put text in straight quotes ("text"), and write true and false in lower case',
    "Cannot (overwrite|declare)|Duplicate": "Define each key and table only once",
    "Expected newline": "Write one key = value on each line, text in quotes, and numbers without a unit or comma",
    "Expected '='": "Write key = value, with an equals sign, not a colon, and no spaces in the key",
    "Expected '.+' at the end of a table": 'Close the bracket, and quote a name with spaces or symbols: [table."a b"]',
    "Illegal character|Unterminated|Unclosed|Expected [\"'][]']": "Check for a missing quote, comma or bracket",
}
_FIX_BY_LINE = {
    r"<{7}|={7}|>{7}|\|{7}": "This is a merge conflict. Keep one version, and delete the <<<, === and >>> lines",
    r"([\w.-]+ *= *)?(\{[{%]|\$[{(\w])": "A bare variable or template is not expanded. Write the value itself",
    r"---|- |[\w.-]+:$": "It looks like YAML. Write [table] and key = value, and a list in brackets",
    r"--\w|\$ |(cat|echo|epochfence) +[^= ]|EOF$": "This line belongs in a shell. Remove it, or write key = value",
    r"\{": "It looks like JSON. Write one key = value on each line, without the braces",
    r"//|;|/\*": "Start a comment with #",
    r"(export +)?EPOCHFENCE_": 'Variables belong in the shell. Here, write the setting, as in topic_prefix = "shop."',
    r"[\w.-]+ *= *(None|null|nil)?$": "TOML has no empty value. Write a value on this line, or remove the line",
    r"[\w.-]+ *= *\(?[\d_.]+ *[*+] *\d": "TOML has no arithmetic. Write the result, such as 300 for 5 * 60",
    r'[\w.-]+ *= *("[^"\\]*"|[\d_.]+|true|false) *(//|/\*|; *\w)': "Start a comment with #, and a key on a new line",
    r'[\w.-]+ *= *("[^"\\]*"|[\d_.]+|true|false) *[;,]$': "Remove the comma or semicolon at the end of the line",
    r'[\w.-]+ *= *"[^"]*"(, *"[^"]*")+$': 'Put a list in brackets, as in ["a", "b"], or write one text, as in "a,b"',
    r"[\w.-]+ *= *\(": 'Put a list in square brackets, as in ["a", "b"]',
    r"[\w.-]+ *= *(\.|0)\d+$": "Write a number as in 0.5 or 10, or put text in quotes",
    r"[\w.-]+ *= *\{.*, *\}$": "Remove the comma before the closing brace",
    r'[\w.-]+ *= *"[^"\\]*"[^\s,].*"$': "Put text that contains double quotes in single quotes, as in 'say \"hi\"'",
    r"[\w.-]+ *= *\d+(\.\d+){3}": 'Put text in quotes, also an address, as in "127.0.0.1:9092"',
    r"\[[\w.-]+\] *[^\s#,]": "Write [table] alone on its line",
    "```": "Remove this line of Markdown",
}


def explain_toml_error(message: str, text: str) -> str:
    """Add the line's key and the likely fix to tomllib's message. Never quotes a value, which may be secret."""
    position = re.search(r"at line (\d+), column (\d+)", message)
    *earlier_lines, line = text.split("\n")[: int(position[1]) if position else None]
    key = _find_key(line, earlier_lines)
    problem = f"invalid TOML for `{key}`" if key else "invalid TOML"
    if position and line.startswith("\xa0", int(position[2]) - 1):
        return f"{problem}: there is a non-breaking space {position[0]}. Replace it with a normal space"
    fixes = [fix for pattern, fix in _FIX_BY_LINE.items() if re.match(pattern, line.strip())]
    fixes += [fix for pattern, fix in _FIX_BY_TOML_ERROR.items() if re.match(pattern, message)]
    default_fix = "Remove the line, or write [table], key = value or # comment. Keep each { inline table } on one line"
    return f"{problem}: {message}. {fixes[0] if fixes else default_fix}"


def _find_key(line: str, earlier_lines: list[str]) -> str | None:
    """Return the key that the line sets, or None if its first word may be part of a value."""
    try:
        tomllib.loads("\n".join([*earlier_lines, ""]))
    except tomllib.TOMLDecodeError:  # the line is inside a multi-line string or list
        return None
    # A pasted base64 secret ends in = or ==, and is not a key.
    match = re.match(r'([\w.-]{1,64}|"[\w.-]{1,64}")(\s+=|=\s*[^=\s#])', line.strip())
    return match[1] if match else None


def format_toml_lines(table: Mapping[str, Any]) -> list[str]:
    return [f"{key} = {_format_value(value)}" for key, value in table.items()]


def _format_value(value: Any) -> str:
    """Format a JSON value as inline TOML. Strings with backslashes use single quotes, to keep regexes readable."""
    if isinstance(value, Mapping):
        pairs = ", ".join(f"{format_toml_key(name)} = {_format_value(item)}" for name, item in value.items())
        return f"{{ {pairs} }}" if value else "{}"
    if isinstance(value, list):
        return f"[{', '.join(map(_format_value, value))}]"
    if isinstance(value, str) and "\\" in value and "'" not in value and value.isprintable():
        return f"'{value}'"
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def format_toml_key(name: str) -> str:
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else _format_value(name)
