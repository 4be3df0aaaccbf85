"""Which attributes of a plain object keep the values of a new launch."""

import time
from types import SimpleNamespace

import pytest

from perdure.checkpoint_io.state.options import InitialValues, KnownObjects

from ...mentions import Mentions


def values(n):
    of_process = {"where": f"cuda:{n}", "local": 100 + n}
    return {
        **of_process,
        "batch": 10 + n,
        "name": f"n{n}",
        "seed": 10 + n,
        "drawn": int(time.time()) + n,
        "order": [10 + n],
    }


def kept_options(*, same_job, resized=False, survives=False, is_released=False):
    initial, known, first = InitialValues(), KnownObjects(), SimpleNamespace(**values(1), cursor=0)
    initial.keep_options(known.options_of({"x": first}), same_job=True)
    if is_released:
        initial.load_state_dict({"digests": (initial.digests,)})
    saved, later = vars(first) | {"cursor": 5}, first if survives else SimpleNamespace()
    vars(later).update(values(2), cursor=0)
    options = known.options_of({"x": later})
    vars(later).update(saved)
    lines = initial.keep_options(options, same_job=same_job, resized=resized)
    return {key for key, value in vars(later).items() if value != saved[key]}, "\n".join(lines)


@pytest.mark.parametrize(
    ("launch", "kept"),
    [
        ({"same_job": True}, {"where", "local"}),
        ({"same_job": True, "resized": True}, {"where", "local", "batch", "seed"}),
        ({"same_job": True, "resized": True, "survives": True}, {"where", "local"}),
        ({"same_job": False}, {"where", "local", "batch", "name", "seed"}),
        ({"same_job": False, "is_released": True}, {"where", "local", "batch", "name", "drawn"}),
    ],
)
def test_options_stay_and_progress_is_restored(monkeypatch, launch, kept):
    monkeypatch.setenv("LOCAL_RANK", "102")
    assert kept_options(**launch)[0] == kept


def test_the_log_has_both_values():
    _, log = kept_options(same_job=False)
    assert "x.batch keeps this job's value 12 instead of 11" in log
    assert log == Mentions("x.order", "restored to [11]", "[12]")
