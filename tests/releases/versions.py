"""The two sides of the comparison: the checkout, and the latest release, unpacked from git into `build/`.

The release uses the packages of the checkout's environment, and hides the checkout's perdure by PYTHONPATH. Its jobs
start warm, with the release's own tests/warm.py and tests/steady.py, because those name perdure's modules.
"""

import importlib.util
import io
import subprocess
import tarfile
import tempfile
import tomllib
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

import pytest

from .. import warm
from ..warm import CHECKOUT

UNPACKED = CHECKOUT / "build" / "releases"

LAST_RELEASE = "0.11.0"
COMMIT = "d528409ae"


class Version(NamedTuple):
    """A version of perdure that can run jobs."""

    name: str
    warm: ModuleType
    paths: tuple[Path, ...] = ()
    """What its jobs need on PYTHONPATH."""
    cache: Path | None = None
    """The directory for the outcomes of a version that never changes."""


OF_CHECKOUT = Version("checkout", warm)


def unpack():
    """Return the latest release, or skip the test if this clone lacks its commit."""
    folder = UNPACKED / COMMIT
    if not folder.exists():
        _install(_archive(), folder)
    spec = importlib.util.spec_from_file_location("released_warm", folder / "tests" / "warm.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    module.CHECKOUT = CHECKOUT  # its templates get the part of PYTHONPATH that lies in this directory
    return Version(LAST_RELEASE, module, (folder / "site-packages",), folder / "outcomes")


def _archive():
    try:
        return subprocess.run(["git", "archive", COMMIT], cwd=CHECKOUT, capture_output=True, check=True).stdout
    except (FileNotFoundError, subprocess.CalledProcessError):
        pytest.skip(f"git's history lacks {COMMIT}, the release {LAST_RELEASE}; use a full clone")


def _install(archive, folder):
    """Arrange the sources as the wheel does. The folder appears only once it is complete."""
    UNPACKED.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=UNPACKED) as temporary, tarfile.open(fileobj=io.BytesIO(archive)) as files:
        tree = Path(temporary, "tree")
        files.extractall(tree, filter="data")
        packages = tomllib.loads((tree / "pyproject.toml").read_text())["tool"]["setuptools"]["package-dir"]
        (tree / "site-packages").mkdir()
        for package, directory in sorted(packages.items()):
            (tree / directory).rename(tree.joinpath("site-packages", *package.split(".")))
        with suppress(OSError):  # another test has been faster
            tree.rename(folder)
