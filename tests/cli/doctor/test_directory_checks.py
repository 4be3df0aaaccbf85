"""The checks of the run directory's file system."""

from pathlib import Path

import pytest

from perdure.cli.doctor.directory_checks import check_directory, check_mount


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("rw,hard,local_lock=none", ""),
        ("rw,flock", ""),
        ("rw,hard,local_lock=all", ""),
        ("rw,nolock", ""),
        ("rw,localflock", ""),
        ("rw,soft,local_lock=none", "mount it with `hard`"),
    ],
)
def test_options_of_a_mount(options: str, said: str) -> None:
    found = [diagnosis.text for diagnosis in check_mount(Path("/run"), frozenset(options.split(",")))]
    assert len(found) == bool(said)
    assert said in "".join(found)


def test_checking_a_directory_leaves_no_files(tmp_path: Path) -> None:
    assert [diagnosis for diagnosis in check_directory(tmp_path) if diagnosis.is_error] == []
    assert list(tmp_path.iterdir()) == []
