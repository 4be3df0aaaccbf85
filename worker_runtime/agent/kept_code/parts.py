"""The kept code in the run directory: the files `code-1`, `code-2` and so on in an edition's directory.

Each *part* holds the files that one agent has added at one time, as compressed MessagePack. A new node thus reads a few
files instead of one for each module. Parts never change, and the first part with a path wins. These functions block.
"""

import os
import re
import zlib
from collections.abc import Collection, Sequence
from pathlib import Path

import msgspec

from ....protocol.host.files import delete_tree, new_file
from ....protocol.host.limited_reads import read_limited
from ....protocol.run_files.editions import Edition
from ...startup.kept_files import KeptFile, Status

VERSION = 1
_NAME = re.compile(r"code-(\d+)")


class _File(msgspec.Struct):
    """The fields of `KeptFile`."""

    path: str
    digest: int
    source: bytes | None
    status: Status
    script_directory: str | None
    was_rewritten: bool


class _Content(msgspec.Struct):
    version: int
    files: list[_File]
    existing: list[str]


class Part(msgspec.Struct):
    """existing: see `KeptFiles`. problem: why the part cannot be used, in which case it is empty"""

    number: int
    files: Sequence[KeptFile] = ()
    existing: Sequence[str] = ()
    problem: str | None = None


def read_parts(edition: Edition, known: Collection[int]) -> list[Part]:
    """Return the parts whose numbers are not in `known`, in their order. Raises OSError."""
    try:
        names = os.listdir(edition.directory)
    except (FileNotFoundError, NotADirectoryError):
        return []
    numbers = sorted(int(match[1]) for name in names if (match := _NAME.fullmatch(name)))
    return [_read_part(edition.directory / f"code-{number}", number) for number in numbers if number not in known]


def _read_part(path: Path, number: int) -> Part:
    try:
        content = msgspec.msgpack.decode(zlib.decompress(read_limited(path)), type=_Content)
    except (zlib.error, msgspec.MsgspecError) as error:
        return Part(number, problem=f"{path} is damaged ({error})")
    if content.version > VERSION:
        return Part(number, problem=f"{path} was written by a newer perdure")
    return Part(number, [KeptFile(**msgspec.structs.asdict(file)) for file in content.files], content.existing)


def write_part(edition: Edition, part: Part) -> bool:
    """Store `part`. Return False if another agent has taken its number. Raises OSError."""
    content = _Content(VERSION, [_File(**vars(file)) for file in part.files], list(part.existing))
    data = zlib.compress(msgspec.msgpack.encode(content), level=1)
    path = edition.create_directory() / f"code-{part.number}"
    try:
        with new_file(path, 0o600, replace=False) as file:
            file.write(data)
    except FileExistsError:
        return False
    return True


def delete_earlier_editions(edition: Edition, *, kept: int) -> None:
    """Delete the directories of the editions before `edition`, except that with the ID `kept`."""
    for path in edition.directory.parent.glob("[0-9]*"):
        if path.name.isdigit() and int(path.name) < edition.id and int(path.name) != kept:
            delete_tree(path)
