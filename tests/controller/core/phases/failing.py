"""Fails a round while an operator's request is open."""

from perdure.protocol.checkpoints import SaveEvent, Tier


def fail(core, step):
    core.report_saves("n0", core.save_report(core.save(step), SaveEvent.FAILED, Tier.DURABLE, 0, why="ENOSPC"))
