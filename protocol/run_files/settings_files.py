"""`settings-files.json` in the run directory: the job's settings files, as a person's launch has read them.

A start that continues the job's edition reads these copies instead of the files, which may be meant for another
experiment by then. The copies hold the text and not the values, so that such a start resolves a path such as
`$SLURM_TMPDIR/local` again. Each attempt's first controller writes the file, which is never archived.
"""

import json
from pathlib import Path
from typing import Literal

import msgspec

from ..config.rules import UnreadableConfiguration, Violation
from ..host.limited_reads import read_limited

NAME = "settings-files.json"


class TomlFile(msgspec.Struct, frozen=True):
    """`perdure.toml`, or the file of `--config`.

    base: The real directory at which its relative paths start.
    text: None if the file does not exist.
    """

    path: str
    base: str = ""
    text: str | None = None


class YamlFile(msgspec.Struct, frozen=True):
    """The file of `--ft-cfg-path`. `fields` has the keys that have an effect, with None for "off"."""

    path: str
    fields: dict[str, str | dict[str, str | None] | None] = {}


class SettingsFiles(msgspec.Struct, frozen=True):
    """The files of a launch, and what identifies that launch.

    command: A digest of the script's command. It is empty if the user has started the controller.
    save: The launch's `save`, from whichever source.
    sources: The file, variable or option that gave each setting.
    """

    toml: TomlFile
    yaml: YamlFile | None = None
    command: str = ""
    save: str | None = None
    sources: dict[str, str] = {}
    version: Literal[1] = 1


def encode_files(content: SettingsFiles | YamlFile) -> str:
    """Return `content` as JSON. msgspec's own encoder would refuse a path that is not UTF-8."""
    return json.dumps(msgspec.structs.asdict(content), default=msgspec.structs.asdict, indent=2) + "\n"


def decode_yaml_file(text: str) -> YamlFile:
    return msgspec.convert(json.loads(text), YamlFile)


def read_files(run_dir: Path) -> SettingsFiles | None:
    """Return the copies in `run_dir`, or None if it has none. Raises UnreadableConfiguration."""
    path = run_dir / NAME
    try:
        return msgspec.convert(json.loads(read_limited(path)), SettingsFiles)
    except FileNotFoundError:
        return None
    except (OSError, ValueError, RecursionError, msgspec.MsgspecError) as error:
        rule = f"the job's copy of its settings cannot be read ({error})"
        fix = "repair the file, or delete it to launch the job with the present settings files"
        raise UnreadableConfiguration([Violation((), rule, fix, str(path))]) from error
