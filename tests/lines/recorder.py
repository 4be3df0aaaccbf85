"""Records the package's lines that each test reaches in all its processes: `--lines=DIRECTORY`.

After each test, its worker stores and clears the bytes that the probes have set (`probes.py`). The work of a shared
fixture therefore counts for its first test. A process is missed if it starts with `-S` or an empty environment.
"""

import marshal
import os
import sysconfig
import zlib
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from ..tree import ROOT, tracked
from . import probes

OUTSIDE_PACKAGE = ("benchmarks", "docs", "examples", "tests")
MODULE = "_tests_line_probes"
STARTUP = (
    f"import os; directory = os.environ.get({probes.DIRECTORY!r}, ''); "
    f"os.access(directory, os.W_OK) and __import__({MODULE!r}).install(directory)\n"
)
"""The line of the `.pth` file. It does nothing outside a recording, because a killed pytest leaves the file behind."""


def write_index(directory: Path, sources: list[Path]) -> None:
    (directory / "code").mkdir(parents=True)
    index = {}
    start = 0
    for path in sources:
        count = len(path.read_bytes().splitlines()) + 1  # lines count from 1
        index[str(path)] = (start, count)
        start += count
    (directory / "index").write_bytes(marshal.dumps(index))


def start_recording(config: pytest.Config, directory: Path) -> None:
    """Make each interpreter that starts from now on install the probes, in all environments of the tests."""
    if not config.getoption("numprocesses"):
        raise pytest.UsageError("--lines needs workers, because this process has already imported perdure. Add -n 1")
    if directory.exists():
        raise pytest.UsageError(f"--lines needs a new directory, but {directory} exists. Remove it, or name another")
    write_index(directory, sorted(set(tracked(suffix=".py")) - set(tracked(*OUTSIDE_PACKAGE))))
    os.environ[probes.DIRECTORY] = str(directory)
    sites = [Path(sysconfig.get_path("purelib")), *ROOT.glob("build/cuda*/lib/python*/site-packages")]
    for site in {site.resolve() for site in sites}:
        for name, text in {f"{MODULE}.py": Path(probes.__file__).read_text(), f"{MODULE}.pth": STARTUP}.items():
            (site / name).write_text(text)
            config.add_cleanup((site / name).unlink)


def store_reached(directory: Path, test: str) -> None:
    path = Path(probes.worker_file(directory))
    with open(path, "r+b") as file:
        reached = file.read()
        os.pwrite(file.fileno(), bytes(len(reached)), 0)
    with open(path.with_suffix(".tests"), "ab") as file:
        marshal.dump((test, zlib.compress(reached, 1)), file)


def read_reached(directory: Path) -> Iterator[tuple[str, bytes]]:
    """Yield each test with one byte for each line, which is 1 if the test reached the line."""
    for path in directory.glob("*.tests"):
        with open(path, "rb") as file:
            while file.peek(1):
                test, compressed = marshal.load(file)
                yield test, zlib.decompress(compressed)


class LineRecorder:
    """A plugin for an xdist worker."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def pytest_collection_finish(self) -> None:
        store_reached(self._directory, "collection")

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        result = yield
        store_reached(self._directory, item.nodeid)
        return result
