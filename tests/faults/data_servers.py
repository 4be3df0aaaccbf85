"""A file system whose data and metadata have different servers, as Lustre has. Needs root, bindfs and a C compiler.

bindfs serves a directory, and a preloaded library makes only its reads stall or fail. Lookups, `stat` and `statvfs`
keep answering, as they do on Lustre while its object servers fail over.
"""

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from .shared_mount import FileServer

SOURCE = """
#define _GNU_SOURCE
#include <errno.h>
#include <sys/syscall.h>
#include <unistd.h>

ssize_t pread64(int file, void* to, size_t size, off64_t at) {
  while (access(FOLDER "/stall", F_OK) == 0) {
    usleep(20000);
  }
  if (access(FOLDER "/fail", F_OK) == 0) {
    errno = EIO;
    return -1;
  }
  return syscall(SYS_pread64, file, to, size, at);
}
"""
CORPUS_BYTES = 1 << 34
"""The file is sparse. It is so large that a test can always read a part that is not cached."""


class DataServers:
    """Serves the file `corpus`."""

    def __init__(self, folder: Path) -> None:
        if os.geteuid() != 0 or not shutil.which("bindfs") or not shutil.which("cc"):
            pytest.skip("needs root, bindfs and a C compiler")
        self._folder = folder
        (folder / "files").mkdir(parents=True)
        with (folder / "files/corpus.bin").open("wb") as file:
            file.truncate(CORPUS_BYTES)
        library = folder / "servers.so"
        command = ["cc", "-shared", "-fPIC", f'-DFOLDER="{folder}"', "-xc", "-", "-o", str(library)]
        subprocess.run(command, input=SOURCE, text=True, check=True)
        self._server = FileServer(folder / "files", env={"PATH": os.environ["PATH"], "LD_PRELOAD": str(library)})
        self.corpus = self._server.view / "corpus.bin"

    def stall(self) -> None:
        (self._folder / "stall").touch()

    def fail(self) -> None:
        """A read gives EIO, and a page fault gives SIGBUS."""
        (self._folder / "fail").touch()

    def repair(self) -> None:
        for fault in ("stall", "fail"):
            (self._folder / fault).unlink(missing_ok=True)

    def close(self) -> None:
        self.repair()
        self._server.close()


@pytest.fixture
def data_servers(tmp_path: Path) -> Iterator[DataServers]:
    servers = DataServers(tmp_path / "data-servers")
    yield servers
    servers.close()
