"""Helpers that create checkpoint directories and call `perdure checkpoints`."""

import json
import os
import sys
from pathlib import Path
from typing import Any

import pytest

from perdure.checkpoint_io.directory.commit import commit
from perdure.checkpoint_io.format.names import TRACKER, committed_name
from perdure.cli.main import main
from perdure.protocol.checkpoints import SaveId

from ..checkpoint_io.sample_checkpoints import written_save

PERDURE = Path(sys.executable).with_name("perdure")
HOURS_AGO = 7200


def save_of(step: int, round: int = 1) -> SaveId:
    return SaveId(step, 0xABC, round)


def published(folder: Path, step: int, world_size: int = 2) -> Path:
    commit(folder, written_save(folder, save_of(step), world_size), created=0.0)
    return folder / committed_name(step)


def aged(folder: Path) -> Path:
    """Set the modification times to two hours ago."""
    for path in [*folder.iterdir(), folder]:
        then = path.stat().st_mtime - HOURS_AGO
        os.utime(path, (then, then))
    return folder


def call(capsys: pytest.CaptureFixture[str], *words: object) -> tuple[int, str, str]:
    code = main(["checkpoints", *map(str, words)])
    captured = capsys.readouterr()
    return code, captured.out, captured.err


def objects(capsys: pytest.CaptureFixture[str], *words: object) -> list[dict[str, Any]]:
    return [json.loads(line) for line in call(capsys, *words, "--json")[1].splitlines()]


def steps(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir() if path.name != TRACKER)
