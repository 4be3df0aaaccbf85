"""Recognizes a URL where a path is expected.

Without this check `s3://bucket/run` is a valid relative path, and checkpoints end up in the local directory
`./s3:/bucket/run`.
"""

import os
import re
from pathlib import Path

# One slash is enough, because `Path("s3://bucket")` is `s3:/bucket`. fsspec chains schemes with `::`.
_URL = re.compile(r"\s*(?:[\w+.-]+::)*([A-Za-z][\w+.-]*):/")

URL_RULE = "perdure reads and writes directories of a mounted file system, not URLs"


def url_fix(given: str | os.PathLike[str]) -> str:
    """Return what to write instead of `given` if it is a URL, or an empty string if it is a path."""
    match = _URL.match(os.fsdecode(given))
    if match is None:
        return ""
    if match[1].lower() == "file":
        return "give the path without file://"
    return f"give a directory on a local or shared file system, and copy checkpoints to or from {match[1]}:// yourself"


def local_path(given: str | os.PathLike[str], name: str) -> Path:
    """Convert the argument called `name` to a path. Raises ValueError if it is a URL."""
    if fix := url_fix(given):
        raise ValueError(f"{name} {os.fspath(given)!r} is a URL: {URL_RULE}; {fix}")
    return Path(given)
