"""Records the durable checkpoints that the script's framework writes and loads by itself, such as Megatron's.

The controller neither chooses nor deletes them. It needs their steps to report which work is safe.
"""

from ....protocol.checkpoints import SaveId
from ....protocol.control.script_requests import FrameworkCheckpoint
from ....protocol.host.text import size
from ....protocol.log_events.checkpoints import CheckpointEvent, FrameworkCheckpointEvent
from ..state.job_state import JobState
from . import outcomes


def on_checkpoint(job: JobState, event: FrameworkCheckpoint) -> None:
    save, script = SaveId(event.step, job.epoch, event.round), job.script
    function = job.function_of(save)
    if event.seconds is not None:
        outcomes.note_stored(job, save)
    if (script.framework_function, script.framework_step) == (function, event.step):
        return
    script.framework_function, script.framework_step = function, event.step
    if event.seconds is None:
        text = f"the framework's newest usable checkpoint is of step {event.step}"
        job.log(FrameworkCheckpointEvent(text, step=event.step))
        return
    amount = f"{size(event.nbytes)}; " if event.nbytes else ""
    job.log(
        CheckpointEvent(
            f"{save} is committed, written by the framework: {amount}durable after {event.seconds:.2f} s",
            step=event.step,
            save_round=event.round,
            ranks=job.round.size,
            nbytes=event.nbytes,
            local_s=None,
            durable_s=event.seconds,
            digest="",
        )
    )
