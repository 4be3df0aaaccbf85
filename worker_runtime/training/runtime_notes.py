"""What the adapters use of the runtime beyond the public API: facts for warnings and checks, and `restartable`."""

from ...checkpoint_io.state.kinds import ResizingState
from ...checkpoint_io.state.objects.iterators import is_iterator
from ...protocol.reports.round_progress import Pass
from ...protocol.reports.spares import SpareMode
from ...protocol.skips import OWN_STEPS_LIMIT, Experiment, Skip, SkipOptions, SkipRange, is_inherited
from ..identity.output_directory import is_placeholder, note_training, refusal_in
from ..identity.record import current as current_run
from ..rank.entry import Caller, restartable, run_in_rounds
from ..rank.error_origin import note_data_setup_error, note_end_of_data
from ..rank.failure import chain, is_device_failure, is_peer_error, points_to_machine
from ..rank.round import (
    cycle_of,
    declare_boundaries,
    is_given,
    is_stop_step,
    is_stop_tentative,
    limit_passes,
    note_pass,
    orders_of,
    request_relaunch,
    risk_of,
    skips_of,
    take_speed_reports,
)
from ..shared.start_times import note_steps_begin, timed_restore
from .job_requests import (
    report_added_checkpoint,
    report_inexact_resumes,
    report_last_step,
    report_training_phase,
    report_warning,
)

__all__ = [
    "OWN_STEPS_LIMIT",
    "Caller",
    "Experiment",
    "Pass",
    "ResizingState",
    "Skip",
    "SkipOptions",
    "SkipRange",
    "SpareMode",
    "chain",
    "current_run",
    "cycle_of",
    "declare_boundaries",
    "is_device_failure",
    "is_given",
    "is_inherited",
    "is_iterator",
    "is_peer_error",
    "is_placeholder",
    "is_stop_step",
    "is_stop_tentative",
    "limit_passes",
    "note_data_setup_error",
    "note_end_of_data",
    "note_pass",
    "note_steps_begin",
    "note_training",
    "orders_of",
    "points_to_machine",
    "refusal_in",
    "report_added_checkpoint",
    "report_inexact_resumes",
    "report_last_step",
    "report_training_phase",
    "report_warning",
    "request_relaunch",
    "restartable",
    "risk_of",
    "run_in_rounds",
    "skips_of",
    "take_speed_reports",
    "timed_restore",
]
