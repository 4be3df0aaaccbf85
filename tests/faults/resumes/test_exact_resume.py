"""The invariant: after `restore` returns a step, every rank has exactly the state that it saved at that step.

Each seed generates a state (nested, lazy, tied, per-rank, diverging, DTensor, empty shards), a choice of tiers, and
faults at random points. `EXACT_RESUME_SEEDS=100 bin/test tests/faults/resumes/test_exact_resume.py` tries more seeds.
"""

import os

import pytest

from ...suites import in_release
from ...warm import run_warm
from ..harness import PERDURE

STEPS = 12
SEEDS = int(os.environ.get("EXACT_RESUME_SEEDS", "4"))
TIERS = [
    {"save": True},
    {"save": True, "local": True, "non_persistent_save_interval": 1, "save_interval": 3},
    {"local": True, "non_persistent_save_interval": 1},
    {"save": True, "local": True, "non_persistent_save_interval": 5, "non_persistent_local_ckpt_algo": "atomic"},
]


@pytest.mark.parametrize("seed", [in_release(0), 1, *map(in_release, range(2, SEEDS))])
def test_every_resume_is_exact(launch, tmp_path, seed):
    settings = {"nproc": 3 if seed % 3 else 2, "torch": True, "on_busy": "wait", **TIERS[seed % len(TIERS)]}
    folders = []
    if settings.pop("local", False):
        settings["non_persistent_local_ckpt_dir"] = tmp_path / "local"
        folders += ["--local", tmp_path / "local"]
    if settings.pop("save", False):
        settings["save"] = tmp_path / "durable"
        folders += ["--save", tmp_path / "durable"]

    first = launch(f"import states_kit; states_kit.train({seed}, {STEPS}, faults=4, hold=True)", **settings)
    first.wait_event("holding", 300)
    intruder = launch(f"import states_kit; states_kit.train({seed + 1}, {STEPS}, faults=0)", **settings)
    assert intruder.wait_end() != 0
    assert not intruder.events("resumed"), "a second live job restores nothing"
    assert first.finish(300) == 0
    second = launch(f"import states_kit; states_kit.train({seed}, {STEPS + 1}, faults=0)", **settings)
    assert second.wait_end(300) == 0

    resumed = first.events("resumed") + second.events("resumed")
    assert [each.more["wrong"] for each in resumed if each.more["wrong"]] == []
    assert all(each.more["step"] > 0 for each in first.events("resumed") if each.round > 0)
    assert len({each.round for each in first.events("resumed")}) > 1
    assert {each.more["step"] for each in second.events("resumed")} == {STEPS}
    verify = run_warm([PERDURE, "checkpoints", "verify", *folders], torch=False)
    assert verify.returncode == 0, verify.stdout + verify.stderr
