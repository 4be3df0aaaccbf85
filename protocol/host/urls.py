"""Recognizes the URL of an object store, and any URL where a path is expected.

Without this check `s3://bucket/run` is a valid relative path, and checkpoints end up in the local directory
`./s3:/bucket/run`.
"""

import os
import re
from pathlib import Path

# One slash is enough, because `Path("s3://bucket")` is `s3:/bucket`. fsspec chains schemes with `::`.
_URL = re.compile(r"\s*(?:[\w+.-]+::)*([A-Za-z][\w+.-]*):/")

URL_RULE = "perdure needs directories of a mounted file system here, not URLs"
STORE_SCHEMES = ("s3", "s3a", "gs", "az", "azure", "abfs", "abfss", "adl")
_BUCKET = re.compile(r"[\w.-]+(@[\w.-]+)?", re.ASCII)
"""Azure's URLs may name a container and an account."""


def is_store_url(given: str | os.PathLike[str]) -> bool:
    """Whether `given` is meant as a location in an object store. `store_url` validates it."""
    scheme, found, _ = os.fsdecode(given).partition(":/")
    return bool(found) and scheme.lower() in STORE_SCHEMES


def store_url(given: str | os.PathLike[str]) -> str:
    """Return the one spelling of a location in an object store. Raises ValueError, which never quotes a credential."""
    scheme, _, rest = os.fsdecode(given).partition(":/")
    bucket, *parts = [part for part in rest.split("/") if part] or [""]
    scheme = scheme.lower()
    has_user = "@" in bucket and scheme in ("s3", "s3a", "gs")
    if "?" in rest or has_user or (":" in bucket and "@" in rest):
        raise ValueError("a URL must not contain credentials or options, which belong in the environment")
    if not _BUCKET.fullmatch(bucket) or rest.startswith("//"):
        raise ValueError(f"a URL must begin with the name of a bucket, as in {scheme}://bucket/run")
    if {".", ".."}.intersection(parts) or not "".join(parts).isprintable():
        raise ValueError("a URL must not contain control characters, or the directories . and ..")
    return "/".join((f"{scheme}://{bucket}", *parts))


def url_fix(given: str | os.PathLike[str]) -> str:
    """Return what to write instead of `given` if it is a URL, or an empty string if it is a path."""
    match = _URL.match(os.fsdecode(given))
    if match is None:
        return ""
    if match[1].lower() == "file":
        return "give the path without file://"
    fix = "give a directory on a local or shared file system"
    return f"{fix}; only durable checkpoints can be in an object store, at s3://, gs:// or az://BUCKET/PATH"


def local_path(given: str | os.PathLike[str], name: str) -> Path:
    """Convert the argument called `name` to a path. Raises ValueError if it is a URL."""
    if fix := url_fix(given):
        raise ValueError(f"{name} {os.fspath(given)!r} is a URL: {URL_RULE}; {fix}")
    return Path(given)
