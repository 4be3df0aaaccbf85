"""The steps that Megatron's hooks report."""

from unittest.mock import MagicMock

from perdure.integrations.megatron.progress import LoopProgress
from perdure.protocol.settings import Settings


def test_a_step_is_reported_before_its_evaluation():
    round = MagicMock(settings=Settings())
    progress = LoopProgress(round, lambda: 4, uses_sections=False)
    progress.on_eval_step_start()
    progress.on_eval_step_end()
    round.ping.assert_not_called()
    progress.on_training_step_start()
    progress.on_training_step_end()
    progress.on_eval_step_start()
    round.ping.assert_called_once_with(4)
    progress.on_eval_step_end()
    progress.finish_step(4)
    assert {each.args for each in round.ping.call_args_list} == {(4,)}
    round.resumed_after.assert_called_once_with(3)
