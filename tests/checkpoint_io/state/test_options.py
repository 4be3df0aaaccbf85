"""Which attributes of a plain object keep the values of a new launch."""

from types import SimpleNamespace

import pytest

from perdure.checkpoint_io.state.options import InitialValues, KnownObjects


@pytest.mark.parametrize(
    ("same_job", "resized", "survives", "kept"),
    [
        (True, False, False, {"device"}),
        (True, True, False, {"device", "batch"}),
        (True, True, True, {"device"}),
        (False, False, False, {"device", "batch", "name"}),
    ],
)
def test_options_stay_and_progress_is_restored(same_job, resized, survives, kept):
    def values(n):
        return {"device": n, "batch": n, "name": str(n), "seed": n, "order": [n], "cursor": 0}

    initial, known, first = InitialValues(), KnownObjects(), SimpleNamespace(**values(1))
    initial.keep_options(known.options_of({"x": first}), same_job=True)
    saved, later = values(1) | {"cursor": 5}, first if survives else SimpleNamespace()
    vars(later).update(values(2))
    options = known.options_of({"x": later})
    vars(later).update(saved)
    initial.keep_options(options, same_job=same_job, resized=resized)
    assert {key for key, each in vars(later).items() if each != saved[key]} == kept
