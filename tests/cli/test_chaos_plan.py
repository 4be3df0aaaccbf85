"""Parsing fault injection plans, and their reproducibility from a seed."""

from pathlib import Path

import pytest

from perdure.cli.chaos_plan import BadPlan, read_plan
from perdure.protocol.control.chaos import Change, ChaosKind, PlannedFault, Recurrence

MANY = """
seed = 7
[[fault]]
kind = ["exception", "exit"]
times = 400
mtbf = "30s"
"""


def test_a_plan_without_random_choices() -> None:
    text = """
    [[fault]]
    kind = "sigkill"
    rank = 1
    step = 90
    [[fault]]
    kind = "slow_rank"
    after = "10s"
    lasts = 5
    """
    first, second = read_plan(text, 1)
    assert first == PlannedFault(1, ChaosKind.SIGKILL, step=90, rank=1, draw=first.draw)
    assert second == PlannedFault(2, ChaosKind.SLOW_RANK, after_s=10.0, draw=second.draw, lasts_s=5.0)


def test_the_example_plan() -> None:
    text = (Path(__file__).parents[2] / "examples" / "chaos.toml").read_text()
    assert [(fault.rank, fault.step) for fault in read_plan(text, 1)] == [(2, 30), (3, 60), (1, 90), (0, 120)]


def test_a_plan_that_corrupts_a_step() -> None:
    text = """
    [[fault]]
    kind = "wrong_value"
    step = 30
    check = "loss"
    change = 0
    verdict = "persistent"
    [[fault]]
    kind = "wrong_gradients"
    step = 60
    """
    first, second = read_plan(text, 1)
    assert (first.check, first.change, first.verdict) == ("loss", 0.0, Recurrence.PERSISTENT)
    assert (second.check, second.change, second.verdict) == ("", Change.NAN, Recurrence.TRANSIENT)


def test_the_same_seed_draws_the_same_faults() -> None:
    assert read_plan(MANY, 1) == read_plan(MANY, 2)
    without = MANY.replace("seed = 7", "")
    assert read_plan(without, 7) == read_plan(MANY, 1) != read_plan(without, 8)


def test_repeated_faults_follow_the_mtbf() -> None:
    faults = read_plan(MANY, 0)
    assert [fault.number for fault in faults] == list(range(1, 401))
    assert 25.0 < faults[-1].after_s / len(faults) < 35.0
    assert 150 < sum(fault.kind is ChaosKind.EXIT for fault in faults) < 250
    assert len({fault.draw for fault in faults}) == 400


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ('kind = "sigkill"', "fault 1: give one of step, after and mtbf"),
        ('kind = "sigkill"\nstep = 1\nafter = 2', "fault 1: give one of step, after and mtbf"),
        ('kind = "sigkil"\nstep = 1', "controller_loss"),
        ('kind = "sigkill"\nstp = 1', "stp"),
        ('kind = "sigkill"\nstep = 1\ntimes = 3', "needs mtbf"),
        ('kind = "sigkill"\nafter = "soon"', "after = 'soon' is not a positive duration"),
        (
            'kind = "sigkill"\nstep = 1\nlasts = 3',
            "lasts applies only to disk_frozen, disk_full, network_cut, slow_rank",
        ),
        ('kind = "sigkill"\nstep = 1\nrank = -1', "rank must be at least 0"),
        ('kind = "exit"\nmtbf = 1\ntimes = 10001', "a plan must have 1 to 10000 faults"),
        ("kind = ", "must be valid TOML"),
        ('kind = "wrong_gradients"\nafter = 1', "step is needed by wrong_gradients, wrong_parameter, wrong_value"),
        ('kind = "sigkill"\nstep = 1\nchange = "nan"', "change and verdict apply only to wrong_gradients"),
        ('kind = "wrong_value"\nstep = 1', 'wrong_value needs a check, such as check = "loss"'),
        ('kind = "wrong_parameter"\nstep = 1\ncheck = "loss"', "and no other kind accepts one"),
        ('kind = "wrong_parameter"\nstep = 1\nchange = "big"', "use one of nan, sign, bit, bits or a number"),
        ('kind = "wrong_parameter"\nstep = 1\nverdict = "broken"', "use one of transient, persistent, correct"),
    ],
)
def test_an_invalid_plan_gives_the_reason(line: str, why: str) -> None:
    with pytest.raises(BadPlan) as raised:
        read_plan(f"[[fault]]\n{line}", 1)
    assert why in str(raised.value)
