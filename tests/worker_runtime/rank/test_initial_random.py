"""Which generators a round starts with. Each `InitialRandom` stands for one process."""

import random
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch

from perdure import StateMismatch
from perdure.protocol.checkpoints import Resume, SaveId
from perdure.protocol.messages.agent_rank import Enter
from perdure.protocol.settings import Settings
from perdure.worker_runtime.rank.reuse.initial_random import InitialRandom

from ...mentions import Mentions

DIRECTORY = ".perdure-random"
RESUME = Resume(SaveId(3, 0, 0), 2, durable=True)


def process(seed, warn=pytest.fail):
    for seed_with in (random.seed, np.random.seed, torch.manual_seed):
        seed_with(seed)
    return InitialRandom(warn)


@pytest.fixture
def draws(tmp_path):
    def begin(initial, round=0, rank=0, seeds=(), **fields):
        initial.begin(Enter(round, rank, 2, 0, 2, "", 0, "job", settings=Settings(save=str(tmp_path)), **fields))
        for seed_with in seeds:
            seed_with()
        return random.random(), np.random.rand(), torch.rand(()).item()

    return begin


def test_every_round_of_a_process_starts_alike(draws):
    initial = process(1)
    assert draws(initial) == draws(initial, 1) == draws(initial, 2, rank=1)


def test_kept_generators_follow_the_rank(draws):
    first = draws(initial := process(1))
    initial.keep()
    assert draws(other := process(2), rank=1) != first
    assert (
        draws(other, 1)
        == draws(process(3), 1)
        == draws(process(4, (warnings := []).append), attempt_id=1, resume=RESUME)
        == first
    )
    assert warnings[0] == Mentions("seed 4", "first seed, 1")
    assert draws(process(1), attempt_id=1, resume=RESUME) == first, "no warning for the same seed"
    assert draws(process(5), 1, attempt_id=1) != first, "a new training"


def test_a_job_with_only_a_local_tier_keeps_them_in_its_run_directory(tmp_path, monkeypatch):
    monkeypatch.setenv("PERDURE_RUN_DIR", str(tmp_path))
    settings = Settings(non_persistent_local_ckpt_dir=str(tmp_path / "local"))
    drawn = set()
    for round in range(2):
        initial = process(round)
        initial.begin(Enter(round, 0, 2, 0, 2, "", 0, "job", settings=settings))
        drawn.add(torch.rand(()).item())
        initial.keep()
    assert len(drawn) == 1


def test_a_later_function_shares_them_only_within_the_attempt_unless_they_are_kept(draws):
    first = draws(process(1), function=1)
    assert draws(process(2), 1, function=1) == first != draws(process(3), function=1, attempt_id=1, resume=RESUME)


def test_a_stored_file_opens_and_a_damaged_one_is_reported(draws, tmp_path):
    (tmp_path / DIRECTORY).mkdir()
    file = tmp_path / DIRECTORY / "function0-rank0.json"
    shutil.copy(Path(__file__).parents[2] / "stored" / "initial-random-1.json", file)
    assert draws(process(2), 1) == draws(process(1))
    file.write_text("{")
    draws(process(2, (warnings := []).append), 1)
    assert "seed the generators inside the function" in warnings[0]


SEEDS = (lambda: random.seed(0), lambda: np.random.seed(0), lambda: torch.manual_seed(0))


@pytest.mark.parametrize(
    ("old", "new", "text"),
    [("{", "", "damaged"), ("624", "623", "damaged"), ('"format": 1', '"format": 9', "format 9")],
)
def test_a_resume_that_depends_on_an_unusable_file_is_refused(draws, tmp_path, old, new, text):
    draws(initial := process(1))
    initial.keep()
    (file,), original = (tmp_path / DIRECTORY).iterdir(), torch.manual_seed
    file.write_text(contents := file.read_text().replace(old, new))
    for seeds in ((), SEEDS[1:], (lambda: torch.rand(1), *SEEDS)):
        draws(initial := process(2, print), resume=RESUME, seeds=seeds)
        with pytest.raises(StateMismatch, match=f"rank0.json .{text}.*delete it"):
            initial.keep()
    draws(initial, 1, resume=RESUME, seeds=SEEDS)
    initial.keep()
    assert (file.read_text(), torch.manual_seed) == (contents, original)
