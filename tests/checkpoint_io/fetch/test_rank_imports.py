"""The whole job waits for a restore, so the code that fetches shards must not import an event loop or ZeroMQ."""

import subprocess
import sys

import pytest

from perdure.protocol.run_files.keys import create_keys
from perdure.worker_runtime.shared.late_imports import LATE_MODULES

SCRIPT = """
import sys, types
from perdure.checkpoint_io.restore.fetch_client import Fetching

fetching = Fetching(types.SimpleNamespace(keys=sys.argv[1]), None, print)
with fetching.connection("tcp://127.0.0.1:1"):  # loads the keys, and connects only for a request
    print(*sorted({"trio", "zmq"} & sys.modules.keys()))
"""


@pytest.mark.slow
@pytest.mark.cold
def test_fetching_is_preloaded_and_imports_neither_trio_nor_zmq(tmp_path):
    assert "perdure.checkpoint_io.restore.fetch_client" in LATE_MODULES
    create_keys(tmp_path / "keys.json")
    command = [sys.executable, "-P", "-c", SCRIPT, tmp_path / "keys.json"]
    assert subprocess.check_output(command, text=True, timeout=120).split() == []
