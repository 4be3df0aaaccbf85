"""Paths are compared and made absolute as the operating system resolves them."""

import pytest

from perdure.checkpoint_io.storage.location import absolute_location
from perdure.protocol.host.paths import absolute_path, is_same_directory


@pytest.fixture
def home(tmp_path, monkeypatch):
    """The working directory, in which `code` is a link to `../lustre/code`."""
    for name in ("lustre/code", "home/plain"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "home/code").symlink_to("../lustre/code")
    monkeypatch.chdir(tmp_path / "home")
    return tmp_path.resolve() / "home"


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("./run/", "home/run"),
        ("code/run", "home/code/run"),
        ("plain/../code/run", "home/code/run"),
        ("code/../run", "lustre/run"),
    ],
)
def test_an_absolute_path_keeps_its_links_unless_that_would_change_the_place(home, given, expected):
    """Jobs of earlier releases have stored the paths with links."""
    assert absolute_path(given) == absolute_location(given) == str(home.parent / expected)


def test_directories_are_the_same_if_the_system_finds_the_same_one(home):
    assert is_same_directory("code/../run", home.parent / "lustre/run")
    assert not is_same_directory("code/../run", "run")
    assert not is_same_directory(None, None)
