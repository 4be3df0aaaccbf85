"""Finds secrets in texts, such as a token in an exception's message.

A secret is a URL's password or query, or the value of a variable whose name ends in one of `_ENDINGS`. A short value
is a switch or an ID, and an existing path names a file of keys, so neither counts.
"""

import os
import re
from collections.abc import Iterable, Mapping
from functools import lru_cache

SHORTEST = 16
MASK = "***"
_ENDINGS = ("TOKEN", "SECRET", "PASSWORD", "KEY")

# The bounds keep the search linear in the text's length. A query leaves the punctuation that follows it.
_QUERY = r"""[^\s'"<>]*[^\s'"<>:;,.)\]]"""
_IN_URLS = (
    re.compile(r"(://[^\s:/@]{0,256}+:)(?!\d+[/?,])(?:[^\s@]{1,512}+(?:@[^\s@/]{0,512}+)*)(?=@)"),
    re.compile(rf"""(://[^\s'"<>?]{{0,2048}}+\?){_QUERY}"""),
    re.compile(rf"""(/[^\s'"<>?/]*+\?)(?=[\w.%-]++=){_QUERY}"""),  # urllib3 quotes a URL without its host
)


def secret_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the secrets by their variables' names, without the line break with which a mounted secret often ends."""
    values = {name: environ[name].strip() for name in list(environ) if name.upper().endswith(_ENDINGS)}
    return {name: value for name, value in values.items() if len(value) >= SHORTEST and not _is_path(value)}


@lru_cache(maxsize=256)
def _is_path(value: str) -> bool:
    return os.path.exists(value)


def without_values(text: str, secrets: Iterable[str]) -> str:
    """Return `text` with `MASK` for these values, and for each line of them, because `repr` escapes line breaks."""
    lines = {line for secret in secrets for line in (secret, *secret.splitlines()) if len(line) >= SHORTEST}
    for line in sorted(lines, key=len, reverse=True):  # one secret may contain another
        text = text.replace(line, MASK)
    return text


def masked_text(text: str, secrets: Iterable[str]) -> str:
    """Return `text` with `MASK` for these values, and for the passwords and queries of URLs."""
    text = without_values(text, secrets)
    for pattern in _IN_URLS:
        text = pattern.sub(rf"\1{MASK}", text)
    return text
