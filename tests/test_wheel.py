"""A built wheel has the whole package, whose files are at other relative paths than in a checkout."""

import os
import subprocess
import sys
import zipfile

import pytest

import perdure

from .pins import comparable, pinned
from .tree import PACKAGE_FOLDERS, ROOT, copy_tracked, tracked

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("wheel")]


def run_python(*arguments, **variables):
    command = [sys.executable, "-P", *map(str, arguments)]
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=840)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    """The directory with the unpacked wheel. In PYTHONPATH, it precedes the editable install."""
    directory = tmp_path_factory.mktemp("wheel")
    copy_tracked(directory / "source")
    offline = ("--no-deps", "--no-index", "--no-cache-dir", "--no-build-isolation", "--disable-pip-version-check")
    run_python("-m", "pip", "wheel", *offline, "--wheel-dir", directory, directory / "source")
    (wheel,) = directory.glob("*.whl")
    packages = directory / "site-packages"
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(packages)
    assert str(packages) in run_python("-c", "import perdure.cli; print(perdure.cli)", PYTHONPATH=str(packages))
    return packages


def test_the_wheel_has_exactly_the_files_of_the_package(installed):
    expected = {path.relative_to(ROOT).as_posix().removeprefix("api/") for path in tracked("api", *PACKAGE_FOLDERS)}
    package = installed / "perdure"
    files = (path for path in package.rglob("*") if path.is_file() and path.suffix != ".pyc")
    assert {path.relative_to(package).as_posix() for path in files} == expected


def test_the_wheel_has_the_pinned_surface(installed):
    surface = run_python(ROOT / "tests" / "surface.py", PYTHONPATH=str(installed))
    assert comparable(surface) == pinned(perdure.__version__)


@pytest.mark.release
def test_the_wheel_opens_all_stored_samples(installed, tmp_path):
    options = ("-q", f"--basetemp={tmp_path}", "-p", "no:cacheprovider")
    run_python("-m", "pytest", *options, ROOT / "tests" / "stored", PYTHONPATH=str(installed))
