"""Which modules count as libraries, and so are imported once for all later processes."""

import sys
from importlib.machinery import PathFinder
from pathlib import Path

import pytest

from perdure.worker_runtime.startup.sitecustomize import ImportWatch


@pytest.mark.parametrize(
    ("package", "is_library"), [("site-packages/loaded", True), ("target/models", True), ("target/models_own", False)]
)
def test_packages_installed_on_pythonpath_count_as_libraries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, package: str, is_library: bool
) -> None:
    folder = tmp_path / package
    folder.mkdir(parents=True)
    (folder / "__init__.py").touch()
    (tmp_path / "target/models-1.0.dist-info").mkdir(parents=True)
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}/site-packages/::{tmp_path}/target:{tmp_path}/missing")
    assert ImportWatch().is_from_library(PathFinder.find_spec(folder.name, [str(folder.parent)])) is is_library


@pytest.mark.parametrize(
    ("path", "ahead"),
    [
        ("/other /here /lib", []),
        ("/here /other /here /lib", ["/here"]),  # the script's directory is also in PYTHONPATH
        ("/other /other /here /lib /here", []),
        ("/mine /other /here /lib /after", ["/mine"]),
        ("/other /lib", None),
        ("/lib /other /here", None),
    ],
)
def test_imports_can_be_replayed_while_the_first_path_is_kept(monkeypatch, path, ahead):
    with monkeypatch.context() as patch:
        patch.setattr(sys, "path", ["/other", "/here", "/lib"])
        watch = ImportWatch()
        patch.setattr(sys, "path", path.split())
        watch.find_spec("numpy", None)
    assert (None if watch.cut else watch.paths) == ahead
