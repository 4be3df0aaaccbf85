"""A process that is about to be replaced lets a working thread finish, but does not wait long for an idle one."""

import sys

import pytest

from ....warm import run_warm

SCRIPT = """
import concurrent.futures, os, select, subprocess, threading, time, torch
from time import sleep as pause
from perdure.worker_runtime.rank.reuse import flushing

now, wrote_at, is_writing = 0, 0, False
def advance(seconds):
    global now
    now += 0.25 if now < 30 else 0.0005  # the first half minute passes quickly
    time.sleep(seconds)
    while is_writing and wrote_at < now:  # a busy machine must not make the writer look idle
        time.sleep(seconds)
flushing.monotonic, flushing.sleep = lambda: now, advance

started, released, results = threading.Event(), threading.Event(), []
pool = concurrent.futures.ThreadPoolExecutor()
pool.submit(int).result()

def work(until=30):
    started.set()
    while now < until:
        select.select([], [], [], 0.001)

def upload():
    work()
    time.sleep(0.05)
    pool.submit(results.append, "uploaded")

class Slow:
    def __reduce__(self):
        started.set()
        while now < 30:
            time.sleep(0.001)
        results.append("saved")
        return int, ()

def write(nbytes):
    global wrote_at, is_writing
    is_writing = True
    started.set()
    with open(os.devnull, "wb", buffering=0) as file:
        while now < 30:
            file.write(bytes(nbytes))
            wrote_at = now
            pause(0.005)
    is_writing = False
    results.append("written")

def run_command():
    global child
    child = subprocess.Popen(["sleep", "100"])
    started.set()
    child.wait(timeout=100)

def poll_command():
    global child
    child = command = subprocess.Popen(["sleep", "100"])
    started.set()
    while command.poll() is None:
        time.sleep(1)

def idle(function):
    started.set()
    function(1000)

def poll(function):
    started.set()
    while True:
        function(1000)

child = None
threading.Thread(name="own", {thread}).start()
started.wait()
print(flushing.await_threads(until={until}), results, now, flush=True)
if child:
    child.kill()
    child.wait()
os._exit(0)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("thread", "until", "printed", "seconds"),
    [
        ("target=upload", 90, "[] ['uploaded']", (30, 35)),
        ("target=torch.save, args=(Slow(), 'file'), daemon=True", 90, "[] ['saved']", (30, 35)),
        ("target=write, args=(2**20,)", 90, "[] ['written']", (30, 35)),
        ("target=work, args=(1000,)", 20, "['own'] []", (20, 21)),
        ("target=poll_command", 20, "['own'] []", (20, 21)),
        ("target=run_command", 20, "['own'] []", (20, 21)),
        ("target=work, args=(1000,), daemon=True", 90, "[] []", (0, 5)),
        ("target=write, args=(20,)", 90, "['own'] []", (1, 20)),
        ("target=idle, args=(released.wait,)", 90, "['own'] []", (5, 20)),
        ("target=idle, args=(time.sleep,)", 90, "['own'] []", (5, 20)),
        ("target=poll, args=(released.wait,)", 90, "['own'] []", (1, 5)),
        ("target=poll, args=(time.sleep,)", 90, "['own'] []", (1, 5)),
    ],
)
def test_which_threads_a_restart_waits_for(tmp_path, thread, until, printed, seconds):
    (tmp_path / "script.py").write_text(SCRIPT.format(thread=thread, until=until))
    done = run_warm([sys.executable, "script.py"], cwd=tmp_path)
    outcome, _, waited_s = done.stdout.rpartition(" ")
    assert outcome == printed, done.stderr
    assert seconds[0] <= float(waited_s) <= seconds[1]
