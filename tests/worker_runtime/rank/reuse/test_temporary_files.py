"""A process that is about to be replaced removes what `tempfile` would remove at its exit, and nothing else."""

import subprocess
import sys

SCRIPT = """
import atexit, os, shutil, sys, threading, time, weakref
from tempfile import NamedTemporaryFile, TemporaryDirectory, mkdtemp
from perdure.worker_runtime.rank.reuse import temporary_files

inherited = TemporaryDirectory(dir=".", prefix="kept")
if os.fork():
    os._exit(os.waitstatus_to_exitcode(os.wait()[1]))

data, moved = TemporaryDirectory(dir="."), NamedTemporaryFile(dir=".")
open(f"{data.name}/shard", "w").close()
os.rename(moved.name, "kept")
with_checkpoints = TemporaryDirectory(dir=".", prefix="kept")
others = [
    NamedTemporaryFile(dir="."),
    TemporaryDirectory(dir=b"."),
    NamedTemporaryFile(dir=".", prefix="kept", delete=False),
    mkdtemp(dir=".", prefix="kept"),
    TemporaryDirectory(dir=".", prefix="kept", delete=False),
    NamedTemporaryFile(dir=".", delete_on_close=False),
]
others[-1].close()
atexit.register(os.mkdir, "handler")
weakref.finalize(data, os.mkdir, "finalizer")

expected = {name for name in os.listdir() if name.startswith("kept")}
assert temporary_files.remove_temporary_files(time.monotonic() + 60, kept=[None, f"{with_checkpoints.name}/save"])
assert set(os.listdir()) == expected, os.listdir()

shutil.rmtree = lambda *args, **kwargs: threading.Event().wait()  # a file server that does not answer
temporary_files.MIN_WAIT_S = 0.01
assert not temporary_files.remove_temporary_files(0, kept=[])
os._exit(0)
"""


def test_only_own_temporary_files_are_removed_and_the_removal_has_a_deadline(tmp_path):
    subprocess.run([sys.executable, "-W", "error", "-c", SCRIPT], cwd=tmp_path, check=True, timeout=120)
