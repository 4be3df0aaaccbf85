"""What a round does with the ranges of `perdure rollback --skip`, with stand-ins for Megatron's modules."""

import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from perdure.integrations.megatron import skips
from perdure.protocol.patching.patches import Patches
from perdure.protocol.settings import Settings
from perdure.protocol.skips import Skip, SkipRange

from ...mentions import Mentions

RECORDED = Path(__file__).parents[2] / "stored" / "training-2"
"""A `save` whose training skips the steps 11 to 50."""


@pytest.fixture
def loop(monkeypatch):
    module = SimpleNamespace(dummy_train_step=lambda loader: None)
    monkeypatch.setitem(sys.modules, skips.LM_LOOP, module)
    monkeypatch.setattr(skips, "report_skip_options", Mock())
    monkeypatch.setattr(skips, "refuse_script", RuntimeError)
    monkeypatch.setattr(skips, "skips_of", lambda round: ((Skip(30, 0),), (SkipRange(3, 4), SkipRange(11, 13))))
    return module


def round_after(step, *, save="save", packing=None):
    config = SimpleNamespace(
        train=SimpleNamespace(iterations_to_skip=[20]),
        model=SimpleNamespace(virtual_pipeline_model_parallel_size=None, sequence_packing_scheduler=packing),
        checkpoint=SimpleNamespace(save=str(RECORDED)),
        rerun_state_machine=SimpleNamespace(result_rejected_tracker_filename=None),
    )
    progress = Mock(round=SimpleNamespace(rank=0, settings=Settings(save=save)))
    return progress, SimpleNamespace(config=config, step=step, last_step=100, is_recipe=False)


def test_the_ranges_ahead_join_the_other_skips_for_one_round_and_each_step_is_progress(loop):
    progress, framework = round_after(10)
    with Patches() as patches:
        skips.skip_steps(progress, patches, framework, None, is_bridge=False)
        assert framework.config.train.iterations_to_skip == [11, 12, 13, 20, 30]
        loop.dummy_train_step(None)
    progress.on_skipped_step.assert_called_once()
    assert framework.config.train.iterations_to_skip == [20]


@pytest.mark.parametrize(
    ("given", "last", "reason"),
    [
        ({"packing": "balanced"}, 13, Mentions("--skip 11-13", "sequence_packing_scheduler", "until step 14")),
        ({"save": None}, 50, Mentions("--skip 11-50", f"--save {RECORDED}")),
    ],
)
def test_a_job_that_cannot_skip_a_range_is_refused_until_it_has_passed_it(loop, given, last, reason):
    def begin(step):
        progress, framework = round_after(step, **given)
        with Patches() as patches:
            skips.skip_steps(progress, patches, framework, None, is_bridge=False)

    with pytest.raises(RuntimeError) as raised:
        begin(10)
    assert str(raised.value) == reason
    begin(last)
