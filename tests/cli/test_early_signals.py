"""A signal that arrives before the event loop starts ends the command at once, leaving no files."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

SLOW_FOLDER = """
import os, sys
from perdure.cli.main import main

sync = os.fsync
def slow(descriptor):
    print("trying", flush=True)
    sys.stdin.read()
    sync(descriptor)
os.fsync = slow
sys.exit(main())
"""


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_during_the_run_directory_check(tmp_path: Path, number: signal.Signals) -> None:
    command = [sys.executable, "-P", "-c", SLOW_FOLDER, "controller", "--run-dir", str(tmp_path), "--job", "j"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout
        assert process.stdout.readline() == b"trying\n"
        process.send_signal(number)
        _, said = process.communicate(timeout=300)
    assert process.returncode == 128 + number
    assert said == b""
    assert list(tmp_path.iterdir()) == []
