"""The advice to cache the index of a blend that is slow to build."""

import re
import sys
from types import SimpleNamespace

import pytest

from perdure.integrations.megatron import blend_cache, settings
from perdure.protocol.patching.patches import Patches

from ...mentions import Mentions
from ...tree import ROOT
from .jobs import DEADLINE_S, options, resumed_from
from .test_checkpoint_features import SCRIPT, needing
from .writer_jobs import lines

FAULTS = ("barrier:2", "kill:0:2")


class Blend:
    def __init__(self, path_to_cache=None):
        self.config = SimpleNamespace(path_to_cache=path_to_cache)


@pytest.fixture
def warnings_of(monkeypatch):
    """Return a function that builds data sets with a stand-in for Megatron's builder, and returns the warnings."""

    def build(datasets, *, seconds=31, rank=0):
        class Builder:
            def build(self):
                return datasets

        warnings = []
        module = SimpleNamespace(BlendedMegatronDatasetBuilder=Builder, BlendedDataset=Blend)
        monkeypatch.setitem(sys.modules, blend_cache.BUILDER_MODULE, module)
        monkeypatch.setattr(blend_cache, "time", SimpleNamespace(monotonic=iter([0, seconds]).__next__))
        monkeypatch.setattr(settings, "report_warning", warnings.append)
        with Patches() as patches:
            blend_cache.watch_blend(patches, SimpleNamespace(rank=rank), "dataset.path_to_cache")
            assert Builder().build() is datasets
        return warnings

    return build


def test_a_slow_blend_names_the_option_in_the_same_words_each_time(warnings_of):
    assert warnings_of([Blend(), Blend(), None]) == [Mentions("30 s", "dataset.path_to_cache")]
    assert warnings_of([Blend()], seconds=31) == warnings_of([Blend()], seconds=200)


def test_no_other_build_gets_advice(warnings_of):
    assert not warnings_of([Blend()], seconds=30)
    assert not warnings_of([Blend()], rank=1)
    assert not warnings_of([Blend("/shared/cache")])
    assert not warnings_of([SimpleNamespace(config=Blend().config)]), "a single data set has its own cache"


def test_an_unknown_builder_does_not_fail_the_job(warnings_of, monkeypatch):
    assert not warnings_of(None)
    monkeypatch.setitem(sys.modules, blend_cache.BUILDER_MODULE, SimpleNamespace())
    with Patches() as patches:
        blend_cache.watch_blend(patches, SimpleNamespace(rank=0), "dataset.path_to_cache")


def test_the_manual_has_the_threshold_among_the_settings_that_shorten_a_restart():
    table = (ROOT / "docs/megatron.md").read_text().partition("## Settings that shorten a restart")[2]
    assert re.search(rf"path_to_cache.*over {blend_cache.SLOW_BUILD_S} s.*--data-cache-path", table)
    assert "TRITON_CACHE_DIR=/shared" in table
    assert re.search(r"inprocess_restart.*survivors.*kernels", table)


@pytest.mark.fault
@pytest.mark.xdist_group("bridge")
@pytest.mark.parametrize(
    ("given", "option"),
    [
        pytest.param(options("dp", FAULTS, train={"train_iters": 3}), "dataset.path_to_cache", id="bridge"),
        pytest.param(
            {"arguments": "--train-iters 3 --save checkpoints --save-interval 4 --data-path 1 corpus 2 corpus"},
            "--data-cache-path",
            id="megatron-lm",
            marks=pytest.mark.release,
        ),
    ],
)
def test_a_job_names_the_option_once_through_a_restart(pretrain, given, option):
    job = pretrain(given | {"faults": FAULTS} | needing("slow_blend"), script=SCRIPT, nproc=1)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert len(resumed_from(job)) == 2
    assert lines(job, "building the blend") == [Mentions(option)]
