"""Log events about the start, the rounds and the end of a job."""

from .base import LogEvent


class SettingEvent(LogEvent, tag="setting", frozen=True):
    """The value and source of one setting, at level `debug`."""


class SettingsEvent(LogEvent, tag="settings", frozen=True):
    """The settings that differ from the defaults, a setting that changed, or an agent that was given another value
    than the controller.

    Action: After a warning, give every node the same settings.
    """


class StageWarmUpEvent(LogEvent, tag="stage_warm_up", frozen=True):
    """The stages of a pipeline have [warmed up at once](megatron.md#warm-up-all-stages-at-once), or cannot do so.

    Action: After a warning, leave out `--warm-up-stages`, or change the option that the message names.
    """


class EnvironmentEvent(LogEvent, tag="environment", frozen=True):
    """The environment variables that perdure set for the ranks. A warning names one of yours that they supersede."""

    is_routine = True


class AllocationEvent(LogEvent, tag="allocation", frozen=True):
    """A node has too few CPUs, the allocation does not suit the job's spares, the job cannot ask Slurm for drained
    nodes, Slurm will not requeue the job, or srun has killed the previous attempt."""


class ThreadsEvent(LogEvent, tag="threads", frozen=True):
    """perdure set `OMP_NUM_THREADS=1` for each rank.

    Action: Set the variable yourself to use more CPU threads.
    """


class GpusEvent(LogEvent, tag="gpus", frozen=True):
    """The node's GPUs do not match the ranks that it starts.

    Action: Check `--nproc` and `CUDA_VISIBLE_DEVICES`.
    """


class CompatibilityEvent(LogEvent, tag="compatibility", frozen=True):
    """A protection is not available with this version of Python or torch.

    Action: Use a tested version, and run `perdure doctor`.
    """


class ProgramEvent(LogEvent, tag="program", frozen=True):
    """perdure has misjudged the kind of script, or processes start again because the script has read another rank.

    Action: To start faster, pass `--plain` or `--no-plain`. With in-process restarts, read `RANK` only after
    `pretrain()`.
    """


class FormingLateEvent(LogEvent, tag="forming_late", frozen=True):
    """The job starts without some of the expected ranks.

    Action: Check the nodes that the message names, or raise `startup_timeout` or `elastic_wait`.
    """


class WatchEvent(LogEvent, tag="watch", frozen=True):
    """Whether perdure detects the hangs of an unmodified script.

    Action: To restart a hung script, set `soft_timeout` or `output_timeout`.
    """


class StartedOverEvent(LogEvent, tag="starts_over", frozen=True):
    """An unmodified script must resume by itself after a restart, or seems not to have done so.

    Action: Make the command load its newest checkpoint if there is one.
    """

    shown_as = "resume"


class SmallerWorldEvent(LogEvent, tag="smaller_world", frozen=True, kw_only=True):
    """A round has fewer ranks than the job was started for, so its global batch may be smaller.

    Action: To forbid this, set `min_world_size` to the full size.
    """

    world_size: int
    """The number of ranks."""
    full_size: int
    """The number of ranks with all nodes."""


class WaitingEvent(LogEvent, tag="waiting", frozen=True):
    """The job waits for hot spares that are still starting."""


class NoResumeEvent(LogEvent, tag="no_resume", frozen=True):
    """perdure has no complete checkpoint, so the first round starts without one.

    Action: If you expected a checkpoint, check `save` and `non_persistent_local_ckpt_dir`.
    """

    is_routine = True


class RunningEvent(LogEvent, tag="running", frozen=True, kw_only=True):
    """All ranks have entered the training code, in a round that follows no fault."""

    world_size: int
    """The number of ranks."""
    resume_step: int | None
    """The step of the checkpoint that the round resumes from, if any."""


class CompleteEvent(LogEvent, tag="complete", frozen=True):
    """All ranks have finished the training, or have stopped on request."""

    is_routine = True


class PlannedEvent(LogEvent, tag="planned", frozen=True):
    """A planned restart begins, is cancelled, or waits for ranks that do not stop.

    Action: After a warning, make a hand-written loop call `round.should_stop` or `checkpointer.due` in every step.
    """


class OperatorEvent(LogEvent, tag="operator", frozen=True, kw_only=True):
    """An operator's `perdure checkpoint`, `set`, `reload` or `rollback` has succeeded, or with a warning has failed."""

    command: str
    """The name of the command."""
    user: str
    """The user who ran it."""


class CalledOffEvent(LogEvent, tag="called_off", frozen=True):
    """A restart or a stop is called off, because its checkpoint cannot be stored or the new code does not compile.

    Action: Training continues. Remove the cause, and repeat the command.
    """


class ReplacementEvent(LogEvent, tag="replacement", frozen=True):
    """Too few ranks are left, and the job waits for a replacement node for at most `replacement_timeout`.

    Action: Unless the cluster does so, start the same `perdure run` on another node.
    """


class LeftEvent(LogEvent, tag="left", frozen=True, kw_only=True):
    """All ranks have left the round for a planned restart."""

    shown_as = "planned"

    step: int
    """The step after which the ranks stopped."""


class NoticeEvent(LogEvent, tag="notice", frozen=True):
    """The scheduler's warning signal was ignored, because `exit_signal_handler` is off.

    Action: Set `exit_signal_handler` to save a checkpoint before the job is ended.
    """


class TimeLimitEvent(LogEvent, tag="time_limit", frozen=True):
    """The job's time limit could not be determined or applied.

    Action: Check `exit_duration_in_mins` and the scheduler's time limit.
    """


class StoppingEvent(LogEvent, tag="stopping", frozen=True):
    """The job stops for a request, a signal or, if `squeue` shows it, a preemption, the time limit or `scancel`."""


class StopStepEvent(LogEvent, tag="stop_step", frozen=True, kw_only=True):
    """The ranks have agreed on the step after which they stop, unless the training ends before it.

    Action: If no rank reaches a step after which it can stop, make a hand-written loop call `round.should_stop` or
    `checkpointer.due` in every step.
    """

    step: int
    """The step after which the ranks stop."""


class StopWaitsEvent(LogEvent, tag="stop_waits", frozen=True):
    """A stop waits for a checkpoint in progress, or for the next step."""


class StopLateEvent(LogEvent, tag="stop_late", frozen=True):
    """Ranks, checkpoints or agents did not finish in the time allowed for a stop.

    Action: Raise `preempt_time` or `termination_grace_time`.
    """


class StoppedEvent(LogEvent, tag="stopped", frozen=True, kw_only=True):
    """The step that a later attempt resumes from, after a stop.

    Action: After a warning, steps were lost: give the job more time to stop.
    """

    step: int
    """The last step that is safe on disk, or -1."""


class TerminatedEvent(LogEvent, tag="terminated", frozen=True):
    """The stop signal ended ranks before they had saved, so the work after the last checkpoint is lost.

    Action: An unmodified script must handle SIGTERM by itself. A hand-written loop must call `round.should_stop` or
    `checkpointer.due` in every step.
    """


class EndingEvent(LogEvent, tag="ending", frozen=True):
    """The controller or an agent has begun to end the job, with this exit code and reason. The console shows only an
    agent's line, because `ended` repeats the controller's.

    Action: Look up the code in [Exit codes](exit-codes.md).
    """

    code: int | None = None
    """The exit code, in the controller's line."""
    reason: str | None = None
    """The first line of the reason, in the controller's line."""


class EndedEvent(LogEvent, tag="ended", frozen=True, kw_only=True):
    """The job has ended. This is the last line, and gives the [goodput](operating.md#goodput).

    Action: Look up the code in [Exit codes](exit-codes.md).
    """

    goodput: float | None
    """The productive share of the wall time of all attempts, from 0 to 1, or null if it is unknown."""
    seconds: dict[str, float]
    """The wall time by its parts."""


class InspectEvent(LogEvent, tag="inspect", frozen=True):
    """The command that shows the history of a job that failed.

    Action: Run the command.
    """


class LimitsEvent(LogEvent, tag="limits", frozen=True):
    """Learned timeouts are in use, were given up after a hang, or could not be read or stored."""


class LearnedEvent(LogEvent, tag="learned", frozen=True):
    """A timeout was learned for the next run."""

    is_routine = True


class StillWaitingEvent(LogEvent, tag="still_waiting", frozen=True, kw_only=True):
    """The job has waited for 15 s or more instead of training. The line repeats whenever the wait has doubled.

    Action: If the wait is longer than you expect, check the ranks, nodes or storage that the message names.
    """

    waited_s: float
    """The seconds so far."""
