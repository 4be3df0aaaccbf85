"""A process that is about to be replaced lets a working thread finish, but does not wait long for an idle one."""

import sys

import pytest

from ....warm import run_warm

SCRIPT = """
import concurrent.futures, threading, time, torch
from perdure.worker_runtime.rank.reuse import flushing

now = 0
def monotonic():
    global now
    now += 1 if now < 60 else 0.002  # the first minute passes quickly
    return now
flushing.monotonic = monotonic

started, released, results = threading.Event(), threading.Event(), []
pool = concurrent.futures.ThreadPoolExecutor()

def work(until=60):
    started.set()
    while now < until:
        time.sleep(0.001)

def upload():
    work()
    pool.submit(results.append, "uploaded")

class Slow:
    def __reduce__(self):
        work()
        results.append("saved")
        return int, ()

def idle():
    started.set()
    released.wait()

threading.Thread(name="own", {thread}).start()
started.wait()
print(flushing.await_threads(until={until}), results)
now = 10**9
released.set()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("thread", "until", "printed"),
    [
        ("target=upload", 10**8, "[] ['uploaded']"),
        ("target=torch.save, args=(Slow(), 'file'), daemon=True", 10**8, "[] ['saved']"),
        ("target=work, args=(10**9,)", 30, "['own'] []"),
        ("target=work, args=(10**9,), daemon=True", 10**8, "[] []"),
        ("target=idle", 10**8, "['own'] []"),
    ],
)
def test_which_threads_a_restart_waits_for(tmp_path, thread, until, printed):
    (tmp_path / "script.py").write_text(SCRIPT.format(thread=thread, until=until))
    done = run_warm([sys.executable, "script.py"], cwd=tmp_path)
    assert done.stdout.strip() == printed, done.stderr
