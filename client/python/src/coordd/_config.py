"""Reads a client's file, as internal/config/configfile does. It accepts the part of YAML that such a file needs."""

import os
import re

PATHS = "ca", "cert", "key", "auth-token-file"
KEYS = "addr", "cluster-id", "site", *PATHS
MAX_BYTES = 1 << 20

QUOTED = r""""[^"\\]*"|'[^']*'"""
VALUE = re.compile(rf"""({QUOTED}|\[[^#]*\]|[^\s"'\[{{&*!|>#].*?)?\s*(?:(?<!\S)#.*)?""")
LINE = re.compile(r"(?:([\w-]+):|\s*-)(?:\s+(.*))?")


def unquote(text: str) -> str:
    return text[1:-1] if re.fullmatch(QUOTED, text) else text


def read_file(path: str) -> dict[str, str]:
    """Return the values in the syntax of their variables, with paths resolved."""
    with open(path, encoding="utf-8-sig") as f:
        text = f.read(MAX_BYTES + 1)
    if len(text) > MAX_BYTES:
        raise ValueError(f"{path}: file is longer than {MAX_BYTES} bytes")
    values: dict[str, str] = {}
    in_list = False
    for number, line in enumerate(text.splitlines(), 1):
        if line.strip()[:1] in ("", "#") or line == "---" and not values:
            continue
        where = f"{path}: line {number}"
        entry = LINE.fullmatch(line)
        match = entry and VALUE.fullmatch(entry[2] or "")
        if not entry or not match or not (entry[1] or in_list):
            raise ValueError(f"{where}: want key: value on one line, without escapes")
        key, value = entry[1], match[1] or ""
        if not key:
            values["addr"] = f"{values['addr']},{unquote(value)}".lstrip(",")
            continue
        if key not in KEYS:
            raise ValueError(f"{where}: unknown key {key!r}: a client's file has only {', '.join(KEYS)}")
        if key in values:
            raise ValueError(f"{where}: duplicate key {key}")
        in_list = key == "addr" and not value
        if not value.startswith("["):
            values[key] = unquote(value)
        elif key == "addr":
            values[key] = ",".join(unquote(a.strip()) for a in value[1:-1].split(",") if a.strip())
        else:
            raise ValueError(f"{where}: {key}: want a value, not a list")
    for key, value in values.items():
        if not value:
            raise ValueError(f"{path}: {key}: want a value; set one or remove the line")
        if key in PATHS:
            values[key] = os.path.join(os.path.dirname(os.path.abspath(path)), value)
    return values


def load_settings(path: str | None, arguments: dict[str, str]) -> dict[str, str]:
    """Return a value, or "", for each of KEYS. Arguments override variables, which override the file."""
    path = os.environ.get("COORDD_CONFIG") if path is None else path
    settings = dict.fromkeys(KEYS, "") | (read_file(path) if path else {})
    variables = {k: v for k in KEYS if (v := os.environ.get("COORDD_" + k.upper().replace("-", "_")))}
    for layer in variables, arguments:
        settings |= layer
        # One kind of credentials overrides the other.
        if layer.get("cert") and "auth-token-file" not in layer:
            settings["auth-token-file"] = ""
        elif layer.get("auth-token-file") and "cert" not in layer and settings["cert"]:
            settings["cert"] = settings["key"] = ""
    return settings
