"""Which modules count as libraries, and so are imported once for all later processes."""

import site
import sys
from importlib.machinery import PathFinder
from importlib.util import find_spec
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
    ("package", "is_library"),
    [("site-packages/loaded", True), ("target/models", True), ("pytorch/torch", True), ("project/own", False)],
)
def test_a_pth_file_may_add_libraries_or_the_users_project(tmp_path, monkeypatch, package, is_library):
    folder = tmp_path / package
    folder.mkdir(parents=True)
    (folder / "__init__.py").touch()
    (tmp_path / "target/models-1.0.dist-info").mkdir(parents=True)
    (tmp_path / "added.pth").write_text(str(folder.parent))
    monkeypatch.setattr(sys, "path", list(sys.path))
    site.addsitedir(str(tmp_path))
    assert ImportWatch().is_from_library(PathFinder.find_spec(folder.name, [str(folder.parent)])) is is_library


def test_installed_modules_are_found_whatever_their_distribution_is_called(tmp_path, monkeypatch):
    for name in ("package/__init__.py", "single.py", "mine.py", "other_name-1.0.dist-info/RECORD"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("../../bin/tool,,\npackage/__init__.py,,\nsingle.py,sha256=a/b,1\n\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    specs = [PathFinder.find_spec(name, [str(tmp_path)]) for name in ("package", "single", "mine")]
    assert [ImportWatch().is_from_library(spec) for spec in specs] == [True, True, False]


def test_the_integrations_are_libraries_in_any_install():
    assert ImportWatch().is_from_library(find_spec("perdure.integrations"))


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
    assert (None if watch.is_over else watch.paths) == ahead


def test_a_package_that_is_installed_as_symbolic_links_is_a_library(tmp_path, monkeypatch):
    packages = tmp_path / "view" / "site-packages"
    (packages / "linked").mkdir(parents=True)
    (tmp_path / "stored.py").touch()
    (packages / "linked" / "__init__.py").symlink_to(tmp_path / "stored.py")
    monkeypatch.syspath_prepend(packages)
    assert ImportWatch().is_from_library(PathFinder.find_spec("linked"))
