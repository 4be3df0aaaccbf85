"""A warm-up sees its own changes of files, and makes none."""

import multiprocessing
import os
import shutil
import socket
import sqlite3
import subprocess
import sys
import tempfile
from os import remove
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
import torch
from pyarrow.feather import write_feather
from pyarrow.parquet import write_table
from safetensors.numpy import save_file

from perdure.worker_runtime.rank.warm_up.confinement import Confinement
from perdure.worker_runtime.rank.warm_up.files import ShadowFiles, find_shared_file, silence_output
from perdure.worker_runtime.rank.warm_up.outputs import refuse_outputs


@pytest.fixture
def out(tmp_path):
    """Yield a directory, and check that its contents stay the same."""
    directory = tmp_path / "out"
    (directory / "step").mkdir(parents=True)
    (directory / "step" / "weights").write_text("real")
    yield directory
    assert sorted(each.name for each in directory.rglob("*")) == ["step", "weights"]
    assert (directory / "step" / "weights").read_text() == "real"


def confined(tmp_path):
    confinement = Confinement(str(tmp_path / "scratch"))
    confinement.begin()
    ShadowFiles(confinement).install()
    refuse_outputs(confinement)
    return confinement


def test_changes_go_to_the_scratch_directory(tmp_path, out):
    weights = out / "step" / "weights"
    with confined(tmp_path):
        assert weights.read_text() == "real"
        weights.rename(out / "moved")
        shutil.rmtree(out)
        (out / "logs" / "today").mkdir(parents=True)
        torch.save(torch.ones(1), out / "logs" / "today" / "model.pt")
        assert torch.load(out / "logs" / "today" / "model.pt") == 1
        with tempfile.NamedTemporaryFile("w", dir=out, delete=False) as file:
            file.write("fake")
        os.replace(file.name, weights)
        assert weights.read_text() == "fake"
        with tempfile.TemporaryDirectory() as temporary:
            Path(temporary, "file").touch()
        assert not os.path.exists(temporary)


def test_other_changes_are_refused(tmp_path, out):
    weights = out / "step" / "weights"
    changes = [
        lambda: remove(weights),
        lambda: sqlite3.connect(out / "runs.db"),
        lambda: subprocess.run([sys.executable, "-c", f"import os; os.remove({str(weights)!r})"], check=False),
        lambda: write_table(pa.table({"loss": [1.0]}), weights),
        lambda: write_feather(pa.table({"loss": [1.0]}), str(weights)),
        lambda: save_file({"weight": np.ones(1)}, weights),
        lambda: multiprocessing.get_context("spawn").Process(target=print).start(),
        lambda: client.send(b"DELETE /bucket/weights HTTP/1.1\r\n"),
        lambda: eval(compile("run(['rm', weights])", "/site-packages/tool.py", "eval"), library),
    ]
    library = {"run": subprocess.run, "weights": weights}
    client, server = socket.socketpair()
    with client, server, confined(tmp_path):
        for change in changes:
            with pytest.raises(PermissionError, match="warming_up"):
                change()


def test_a_file_that_is_mapped_for_writing_is_found(tmp_path):
    path = tmp_path / "losses"
    np.zeros(4).tofile(path)
    code = f"""
import numpy as np
from {find_shared_file.__module__} import find_shared_file
for mode in ("r", "r+"):
    losses = np.memmap({str(path)!r}, mode=mode)
    print(repr(find_shared_file("/run")))
"""
    printed = subprocess.check_output([sys.executable, "-P", "-c", code], text=True, timeout=120)
    assert printed.splitlines() == ["''", repr(str(path))]


def test_output_to_an_open_file_is_discarded(tmp_path):
    with open(tmp_path / "log", "w") as log:
        log.write("before ")
        with Confinement(str(tmp_path / "scratch")) as confinement:
            silence_output(confinement, [log])
            log.write("during ")
        log.write("after")
    assert (tmp_path / "log").read_text() == "before after"
