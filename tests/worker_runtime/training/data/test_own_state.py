"""A loader with a complete state of its own seeks. Any other is read again, with a warning if that takes long."""

import itertools
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from torch.utils.data import DataLoader, IterableDataset

import perdure
from perdure.worker_runtime.training.data import replay

from ....integrations.extra_packages import python_path
from ....suites import in_release
from .manual import manual_example


@pytest.mark.parametrize("step", [100, pytest.param(100_000, marks=pytest.mark.slow)])
def test_the_manuals_example_reads_no_earlier_batch(step):
    reads = []

    def read(position):
        for row in itertools.count(position):
            reads.append(row)
            yield row, row + 1

    names = {"__name__": __name__, "read": read}
    exec(manual_example(), names)
    saved = perdure.ResumableLoader(names["Batches"]())
    assert list(itertools.islice(saved, step)) == list(range(step))
    reads.clear()
    began = time.perf_counter()
    resumed = perdure.ResumableLoader(names["Batches"]())
    resumed.load_state_dict(saved.state_dict())
    assert next(iter(resumed)) == step
    print(f"a resume at step {step} took {1000 * (time.perf_counter() - began):.1f} ms")
    assert reads == [step]


USUAL = {
    "seeks": [
        *("litdata bare 0 released", "litdata fabric 2 persistent", "mosaic bare 0 released", "mosaic fabric 0"),
        *("hub bare 0", "indexed accelerate 0"),
        *("hub fabric 0", "hub accelerate 0", "torchdata accelerate 0 released", "indexed fabric 0"),
    ],
    "reads again": [
        *("webdataset bare 0", "hub-plain bare 0", "hub-shuffled accelerate 0", "combined fabric 0"),
        *("mosaic accelerate 0", "litdata accelerate 0", "litdata fabric 0 released", "mosaic fabric 1 augmented"),
    ],
}
WITH_WORKERS = {
    "seeks": ["litdata bare 2", "mosaic bare 2", "mosaic fabric 2", "hub bare 2", "hub fabric 2", "torchdata fabric 2"],
    "reads again": ["litdata fabric 2 augmented"],
}


@pytest.mark.slow
@pytest.mark.parametrize("outcomes", [USUAL, in_release(WITH_WORKERS)], ids=["usual", "with workers"])
def test_the_loaders_of_libraries_resume_exactly_and_seek_if_their_state_is_complete(outcomes):
    expected = {case: outcome for outcome, cases in outcomes.items() for case in cases}
    command = [sys.executable, Path(__file__).with_name("library_loaders.py"), *expected]
    with tempfile.TemporaryDirectory() as folder:  # a short path, for the workers' sockets
        env = os.environ | {"PYTHONPATH": python_path("loaders"), "TMPDIR": folder, "OMP_NUM_THREADS": "1"}
        finished = subprocess.run(command, env=env, cwd=folder, capture_output=True, text=True, check=False)
    assert finished.returncode == 0, finished.stderr
    assert json.loads(finished.stdout.splitlines()[-1]) == expected


@pytest.fixture
def clock(monkeypatch):
    """A clock that only the test moves, with the times of the warnings."""
    clock = SimpleNamespace(now=0, warnings=[], monotonic=lambda: clock.now, clock_gettime=time.clock_gettime)
    monkeypatch.setattr(replay, "time", clock)
    monkeypatch.setattr(replay, "log_once", lambda text, _: clock.warnings.append((clock.now, text)))
    replay._log_slow_replay.cache_clear()
    yield clock
    replay._log_slow_replay.cache_clear()


def test_a_slow_stream_warns_once_while_it_trains_and_early_in_a_resume(clock):
    def read():
        for row in range(200):
            clock.now += 1
            yield row

    loader = perdure.ResumableLoader(read())
    for _ in itertools.islice(loader, 150):
        clock.now += 9  # a step does not count
    ((when, text),) = clock.warnings
    assert 600 < when < 630
    assert "load_state_dict" in text

    replay._log_slow_replay.cache_clear()
    began = clock.now
    resumed = perdure.ResumableLoader(read())
    resumed.load_state_dict(loader.state_dict())
    assert next(iter(resumed)) == 150
    assert clock.warnings[1][0] - began < 10


class Busy(IterableDataset):
    def __iter__(self):
        for row in range(8):
            until = time.process_time() + 0.02
            while time.process_time() < until:
                pass
            yield row


def test_the_time_of_workers_counts_although_no_step_waits_for_them(clock, monkeypatch):
    monkeypatch.setattr(replay, "SLOW_REPLAY_S", 0.05)
    for _ in perdure.ResumableLoader(DataLoader(Busy(), num_workers=1)):
        clock.now += 1
    assert len(clock.warnings) == 1
