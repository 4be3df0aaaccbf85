"""A run directory with node-local locks would let two controllers run the same job."""

from pathlib import Path

import pytest

from perdure.cli.doctor.directory_checks import check_directory, check_lock, check_mount, lock_name
from perdure.controller.journal.lease import Lease


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("rw,hard,local_lock=none", ""),
        ("rw,flock", ""),
        ("rw,hard,local_lock=all", "is mounted with local_lock=all"),
        ("rw,nolock", "is mounted with nolock"),
        ("rw,localflock", "is mounted with localflock"),
        ("rw,soft,local_lock=none", "mount it with `hard`"),
    ],
)
def test_options_of_a_mount(options: str, said: str) -> None:
    found = [diagnosis.text for diagnosis in check_mount(Path("/run"), frozenset(options.split(",")))]
    assert len(found) == bool(said)
    assert said in "".join(found)


def test_a_lock_that_another_node_holds_must_be_seen(tmp_path: Path) -> None:
    with Lease.acquire(lock_name(tmp_path), "the first node"):
        assert check_lock(tmp_path) is None
    found = check_lock(tmp_path)
    assert found is not None
    assert "two controllers could run the same job" in found.text


def test_checking_a_directory_leaves_no_files(tmp_path: Path) -> None:
    assert [diagnosis for diagnosis in check_directory(tmp_path) if diagnosis.is_error] == []
    assert list(tmp_path.iterdir()) == []
