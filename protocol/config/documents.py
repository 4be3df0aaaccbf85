"""Reads the TOML and JSON files that people write: perdure.toml, chaos plans and ft_state.json.

Size and nesting are checked before a parser runs, because the parsers recurse, and `tomllib` needs quadratic time for
a long dotted key. The limits are far above real use; a file that exceeds them was usually named by mistake.
"""

import json
import os
import re
import select
import stat
import time
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from ..host.sockets import is_ready
from ..host.text import excerpt

MAX_BYTES = 1 << 20
MAX_DEPTH = 16
"""The maximum number of nested brackets, and of parts in a dotted key."""
MAX_WORD = 1000
"""The maximum length of a number or an unquoted key."""
PIPE_TIMEOUT_S = 10.0

SAVE_AS_UTF8 = "save it as UTF-8"


class BadDocument(ValueError):
    """A file cannot be used. `rule` states what is required, and `fix` what to do. Each is one printable line."""

    def __init__(self, rule: str, fix: str) -> None:
        super().__init__(f"{rule}; {fix}")
        self.rule = rule
        self.fix = fix


def read_text(path: Path, *, pipes: bool = False) -> str:
    """Return the text of a file in UTF-8, with any line ending. Raises OSError and BadDocument.

    `pipes` also allows a pipe, which suits only a file that is read once.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY)
    try:
        status = os.fstat(descriptor)
        is_usable = stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode)  # reading a directory raises OSError
        is_usable |= (pipes and stat.S_ISFIFO(status.st_mode)) or os.path.samestat(status, os.stat(os.devnull))
        if not is_usable:
            raise BadDocument("the file must be a regular file, not a pipe or a device", "save the text to a file")
        data = _read_bytes(descriptor)
    finally:
        os.close(descriptor)
    if b"\0" in data:  # UTF-16 without a byte order mark would pass for UTF-8
        raise BadDocument("the file must be UTF-8, but it has null bytes, as UTF-16 and UTF-32 do", SAVE_AS_UTF8)
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise BadDocument(f"the file must be UTF-8, but line {line} is not", SAVE_AS_UTF8) from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def _read_bytes(descriptor: int) -> bytes:
    data = bytearray()
    deadline = time.monotonic() + PIPE_TIMEOUT_S
    while len(data) <= MAX_BYTES:
        if not is_ready(descriptor, select.POLLIN, deadline - time.monotonic()):
            raise BadDocument(f"the pipe's writer must finish within {PIPE_TIMEOUT_S:g} s", "save the text to a file")
        if not (chunk := os.read(descriptor, MAX_BYTES + 1)):
            return bytes(data)
        data += chunk
    raise BadDocument(f"the file must not be larger than {MAX_BYTES >> 20} MiB", _WRONG_FILE)


_WRONG_FILE = "check that this is the right file"

# Comments and strings are matched only to skip them. An unclosed string matches too, so that the scan stays linear.
_TOKEN = re.compile(
    r"""\#[^\n]* | \"\"\"(?:\\.|[^\\])*?(?:"{3,5}|\\?\Z) | '''.*?(?:'{3,5}|\Z) | "(?:\\.|[^"\\\n])*"? | '[^'\n]*'?"""
    r"| (?P<word>\w+) | (?P<open>[\[{]) | (?P<close>[\]}]) | (?P<dot>\.) | (?P<end>[=,\n])",
    re.VERBOSE | re.DOTALL,
)


def _check_limits(text: str) -> None:
    """Raise BadDocument if TOML or JSON `text` exceeds a limit."""
    depth = dots = 0
    for token in _TOKEN.finditer(text):
        kind = token.lastgroup
        depth = max(0, depth + (kind == "open") - (kind == "close"))
        dots = 0 if kind == "end" else dots + (kind == "dot")
        if depth > MAX_DEPTH or dots >= MAX_DEPTH:
            raise BadDocument(f"tables and lists must not be nested more than {MAX_DEPTH} deep", _WRONG_FILE)
        if kind == "word" and len(token[0]) > MAX_WORD:
            raise BadDocument(f"a number or key must not be longer than {MAX_WORD} characters", _WRONG_FILE)


def parse_json(text: str) -> Any:
    """Parse JSON. Raises BadDocument."""
    _check_limits(text)
    try:
        return msgspec.json.decode(text)
    except msgspec.MsgspecError as error:
        raise BadDocument(f"the file must be valid JSON: {excerpt(str(error))}", "correct it") from None


def parse_toml(text: str, advise: Callable[[str, str], str]) -> dict[str, Any]:
    """Parse TOML. Raises BadDocument.

    If an invalid line still shows its key and its value, `advise` receives both and returns the fix.
    """
    _check_limits(text)
    try:
        return tomllib.loads(text)
    except ValueError as error:
        found = re.search(r"\(at line (\d+),", str(error))
        line = text.rstrip("\n").split("\n")[: int(found[1]) if found else None][-1]
        rule = f"the file must be valid TOML: {excerpt(str(error))}: {excerpt(line)}"
        raise BadDocument(rule, _fix_for(line, advise)) from None


def _fix_for(line: str, advise: Callable[[str, str], str]) -> str:
    """Return the fix for an invalid line. Most lack quotes, or have the syntax of YAML, Python or a shell."""
    found = re.fullmatch(r"(?:export |--)?([A-Za-z][\w-]*)\s*[=:]([^#]*)(?:\s#.*)?", line.strip(), re.ASCII)
    value = found[2].strip().rstrip(",;").strip("\"'`\u201c\u201d\u2018\u2019") if found and len(line) < 200 else ""
    if not found or not value.isprintable() or not re.fullmatch(r"[^\"'\\\[{]+", value):
        return "correct that line"
    try:
        tomllib.loads(line)
    except ValueError:
        return advise(found[1].removeprefix("PERDURE_"), value)
    return "correct or delete that line"


def toml_value(value: object) -> str:
    """Format a string, number or boolean as TOML."""
    return json.dumps(value, ensure_ascii=False) if isinstance(value, str | bool) else str(value)


def plain_key(key: str) -> str:
    """Return a key in lower case and with underscores, as settings are named."""
    return key.strip().lower().replace("-", "_")
