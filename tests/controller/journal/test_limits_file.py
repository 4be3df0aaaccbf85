"""What ft_state.json stores, and how an invalid file is handled."""

import json
from pathlib import Path

import msgspec
import pytest

from perdure.controller.journal.limits_file import MAX_ENTRIES, NAME, LimitsFile
from perdure.protocol.config.section_limits import LearnedLimits

LIMITS = LearnedLimits("train.py 1", 8, "step=180", limits={"step": 90.0})


class Folder:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.warnings: list[str] = []
        self.file = LimitsFile(path, self.warnings.append)


@pytest.fixture
def folder(tmp_path: Path) -> Folder:
    return Folder(tmp_path)


def test_timeouts_are_stored_as_readable_json_for_the_next_run(folder: Folder) -> None:
    assert folder.file.read() == ()
    other = msgspec.structs.replace(LIMITS, world_size=4)
    folder.file.keep((LIMITS, other))
    folder.file.keep((msgspec.structs.replace(LIMITS, limits={"step": 60.0}),))
    first, second = folder.file.read()
    assert (first.world_size, first.limits) == (4, {"step": 90.0})
    assert (second.world_size, second.limits) == (8, {"step": 60.0})
    text = (folder.path / NAME).read_text()
    assert '"step": 60.0' in text
    assert '"learned": "20' in text
    assert folder.warnings == []


def test_the_oldest_entries_are_dropped(folder: Folder) -> None:
    for world_size in range(MAX_ENTRIES + 3):
        folder.file.keep((msgspec.structs.replace(LIMITS, world_size=world_size),))
    assert [each.world_size for each in folder.file.read()] == [*range(3, MAX_ENTRIES + 3)]


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"{",
        b"[]",
        b'{"learned_limits": [{"program": "x", "world_size": "many", "configured": ""}]}',
        b'{"learned_limits": [{"program": "x", "world_size": 8, "configured": "", "limits": {"step": 0}}]}',
        b'{"learned_limits": [{"program": "x", "world_size": 8, "configured": "", "limits": {"step": -5}}]}',
    ],
)
def test_an_invalid_file_is_renamed_with_a_warning(folder: Folder, content: bytes) -> None:
    (folder.path / NAME).write_bytes(content)
    assert folder.file.read() == ()
    (aside,) = folder.path.iterdir()
    assert aside.read_bytes() == content
    assert aside.name.startswith(f"{NAME}.bad-")
    (warning,) = folder.warnings
    assert f"renamed it to {aside.name}" in warning
    folder.file.keep((LIMITS,))
    assert len(folder.file.read()) == 1


def test_an_nvrx_file_of_the_same_name_is_left_unchanged(folder: Folder) -> None:
    content = json.dumps({"current_timeouts": {"section": {"section": {"step": 10}}}})
    (folder.path / NAME).write_text(content)
    assert folder.file.read() == ()
    folder.file.keep((LIMITS,))
    assert [path.read_text() for path in folder.path.iterdir()] == [content]
    assert "set ft_state_dir to another directory" in folder.warnings[0]


def test_a_failed_write_is_logged(folder: Folder) -> None:
    lost = LimitsFile(folder.path / "gone", folder.warnings.append)
    lost.keep((LIMITS,))
    assert "the learned timeouts were not saved: cannot write" in folder.warnings[0]
