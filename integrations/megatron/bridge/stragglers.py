"""Passes the controller's reports of the ranks' speeds to the logger of Bridge's block `nvrx_straggler`."""

import logging
from typing import Any

from ....worker_runtime import Round
from ....worker_runtime.training.runtime_notes import take_speed_reports


def log_speed_reports(round: Round, block: Any, context: object) -> None:
    """On rank 0, log the reports that have arrived since the last call, at Bridge's levels. This is a callback."""
    if round.rank != 0:
        return
    for report in take_speed_reports(round):
        logger = logging.getLogger(block.logger_name)
        for warning in report.warnings:
            logger.warning(warning)
        for table in report.tables:
            logger.info(table)
        if block.enable_logging:
            for summary in report.summaries:
                logger.info(summary)
