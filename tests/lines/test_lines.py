"""The recorder of reached lines."""

import os
import signal
import subprocess
import sys
from pathlib import Path

from .__main__ import main
from .recorder import store_reached, write_index

SOURCE = '''\
import os
def work(dies):
    """The docstring."""
    if dies:
        os.kill(os.getpid(), 9)
        print("survived")
    return work.__doc__
def fork():
    if os.fork() == 0:
        os._exit(0)
    os.wait()
def unused():
    pass
'''


def test_lines_of_killed_and_forked_processes_count_for_their_test(tmp_path, capsys):
    source = tmp_path / "sample.py"
    source.write_text(SOURCE)
    recording = tmp_path / "recording"
    write_index(recording, [source])

    def record(test, code):
        program = f"import probes; probes.install({str(recording)!r}); from sample import *; {code}"
        env = os.environ | {"PYTHONPATH": f"{tmp_path}:{Path(__file__).parent}"}
        process = subprocess.run([sys.executable, "-c", program], env=env, timeout=120, check=False)
        store_reached(recording, test)
        return process.returncode

    def report(*options):
        main([str(recording), *options])
        return capsys.readouterr().out.splitlines()

    assert record("killed", "work(dies=True)") == -signal.SIGKILL
    assert record("forking", "fork(); assert work(dies=False) == 'The docstring.'") == 0

    assert report("--only", "killed") == ["sample.py:2 work: 5"]
    assert report("--only", "forking") == ["sample.py:2 work: 7", "sample.py:8 fork: whole function"]
    assert report("--unreached") == ["sample.py:2 work: 6", "sample.py:12 unused: whole function"]
    assert report()[-1].split() == ["total", "6", "of", "8", "75.0%"]
    assert report("--without", "forking")[-1].split() == ["total", "2", "of", "8", "25.0%"]
