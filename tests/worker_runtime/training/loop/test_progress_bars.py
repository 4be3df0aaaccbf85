"""After a resume, tqdm's bars show the counts of an undisturbed run."""

import io

import pytest
from tqdm.auto import tqdm

from .runs import Run, build, update


def bar_of(items=None, **options):
    return tqdm(items, file=io.StringIO(), mininterval=0, miniters=1, **options)


def over_steps(round):
    loop = round.steps(10)
    updated, own, hidden = bar_of(range(20)), bar_of(initial=100 + loop.step), bar_of(disable=True)
    wrapping = bar_of(loop, total=10)
    counts = []
    for _ in wrapping:
        updated.update(2)
        own.update()
        counts.append((wrapping.n, updated.n, own.n, hidden.n))
    return [*counts, wrapping.n]


def over_epochs(round):
    model, optimizer, loader = build()
    overall = bar_of()
    outer = bar_of(round.epochs(range(1, 3), model=model, optimizer=optimizer, loader=loader))
    counts = []
    for _, batches in outer:
        inner, samples = bar_of(batches), bar_of()
        for index, batch in enumerate(inner):
            update(model, optimizer, batch)
            overall.update()
            samples.update(len(batch))
            counts.append((index, outer.n, inner.n, overall.n, samples.n))
    return [*counts, (outer.n, inner.n)]


@pytest.mark.parametrize("train", [over_steps, over_epochs])
def test_bars_count_on(train):
    first = Run(train)
    for step in (2, 5, 8):
        assert Run(train, first.saved, step).result == first.result
