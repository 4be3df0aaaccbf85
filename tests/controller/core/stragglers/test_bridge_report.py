"""The reports of speeds, from the detector to the logger of Megatron Bridge on rank 0."""

import ast
import logging
from types import SimpleNamespace

import pytest

from perdure.controller.core.state.events import ScriptConfigured, StragglersSearched
from perdure.controller.core.state.stragglers import Score, Scores, Straggler, Summary
from perdure.integrations.megatron.bridge.pretrain import log_speed_reports
from perdure.protocol.control.script_requests import MEGATRON_BLOCKS
from perdure.protocol.settings import Settings
from perdure.worker_runtime.rank.commands.step_orders import StepOrders
from perdure.worker_runtime.rank.interrupts.interrupt import FunctionCall

from ..harness import CoreHarness
from .test_search import TrainingRanks

SLOW = Straggler(2, 2.0, by_past=False, lost_s=6.0, slow_s=12.0)
SCORES = Scores((Score(2, 0.5, None),), (Score(0, 1.0, None),), 4, 3.0, 300.0, relative=Summary(0.5, 0.9, 1.0))
WARNING = (
    "STRAGGLER DETECTION WARNING: Some GPUs have worse relative performance. "
    "Affected ranks: {StragglerId(rank=2, node='host1')}"
)
TABLE = """GPU relative performance:
 Worst performing 1/4 ranks:
  Rank=2 Node=host1 Score=0.50
 Best performing 1/4 ranks:
  Rank=0 Node=host0 Score=1.00
"""
SUMMARY = (
    "gpu_relative_perf scores: "
    "{'gpu_relative_perf/min': 0.5, 'gpu_relative_perf/median': 0.9, 'gpu_relative_perf/max': 1.0}"
)


def job(blocks="nvrx_straggler"):
    core = CoreHarness()
    core.do(ScriptConfigured({MEGATRON_BLOCKS: blocks, "num_gpu_perf_scores_to_print": 1}))
    return core.form()


@pytest.mark.parametrize("enable_logging", [True, False])
def test_rank_0_logs_each_report_once_at_bridges_levels(caplog, enable_logging):
    core = job()
    orders = StepOrders(FunctionCall(0, abort=None, wake=list), Settings())
    for event in (StragglersSearched(0, (SLOW,)),) * 2 + (StragglersSearched(0, (SLOW,), SCORES),):
        core.do(event)
        orders.obey(core.state.sent["n0"].orders)
    assert core.state.sent["n1"].orders is None

    block = SimpleNamespace(logger_name="alerts", enable_logging=enable_logging)
    with caplog.at_level(logging.INFO):
        for _ in range(2):
            log_speed_reports(SimpleNamespace(rank=0, _orders=orders), block, context=None)
    expected = [(logging.WARNING, WARNING), (logging.WARNING, WARNING), (logging.INFO, TABLE)]
    if enable_logging:
        expected.append((logging.INFO, SUMMARY))
    assert caplog.record_tuples == [("alerts", *record) for record in expected]


def test_a_script_without_the_block_gets_no_report():
    core = job(blocks="ft")
    core.do(StragglersSearched(0, (SLOW,), SCORES))
    assert core.state.sent["n0"].orders is None


def test_the_summary_covers_all_ranks_and_needs_no_table():
    ranks = TrainingRanks(4, noise=0.0, num_gpu_perf_scores_to_print=0, straggler_report_time_interval=1.0)
    ranks.core.state.script.asked[MEGATRON_BLOCKS] = "nvrx_straggler"
    ranks.train(10, {1: 2.0})
    report = ranks.core.state.round.stragglers.report
    assert (len(report.warnings), report.tables, ranks.core.logged("scores")) == (1, (), [])
    summary = ast.literal_eval(report.summaries[0].removeprefix("gpu_relative_perf scores: "))
    assert list(summary.values()) == pytest.approx([0.5, 1.0, 1.0])
