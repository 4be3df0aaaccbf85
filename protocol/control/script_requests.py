"""What a training script asks of its job. Each message goes from a rank through its agent to the controller."""

import msgspec

from ..config.knobs import Value

UNMOVABLE_SAVE_FIX = (
    "free some space, and leave the job running, because its newest steps may be only in memory; "
    "once a checkpoint of those is committed, a new job can use a copy of the directory"
)
"""The advice in every refusal of `perdure set save=`. A copy of `save` does not resume from the local checkpoints."""

OPTIONAL_SAVE = "_optional_save"
"""An entry of `ScriptSettings.values` for integrations: drop `save` where it would end the job."""
STANDBY_SAVE = "_standby_save"
"""An addition to `OPTIONAL_SAVE`: the framework writes the checkpoints, so `save` gets only untracked ones."""
STANDBY_ON_REQUEST = "_standby_on_request"
"""An addition to `STANDBY_SAVE`: the job keeps standby checkpoints only if the user has asked for them."""
MEGATRON_SAVE = "_PERDURE_MEGATRON_SAVE"
"""An entry of `ScriptSettings.values` for Megatron: the script's `checkpoint.save`.

In each round, a rank has the job's value in a variable of this name.
"""
GROUP_SIZE = "_group_size"
"""An entry that Megatron's adapter always sends: the size of the largest tensor-, context- or expert-parallel group."""
MEGATRON_BLOCKS = "_megatron_blocks"
"""An entry of `ScriptSettings.values` for Megatron: the names of the enabled blocks, separated by spaces."""
LOADS_PREVIOUS = "_loads_previous"
"""An entry of `ScriptSettings.values` for Megatron: the next function starts from a checkpoint of the previous one."""
CONTINUES_PREVIOUS = "_continues_previous"
"""Like `LOADS_PREVIOUS`, for a function that also continues the previous one's steps."""
RESIZABLE = "_resizable"
"""An entry of `ScriptSettings.values` for integrations: the name of a feature with which the job shrinks by default."""
PEER_WAIT = "_peer_wait"
"""An entry of `ScriptSettings.values` for Megatron: the seconds for which its ranks wait for each other."""
MARKS = (
    PEER_WAIT,
    RESIZABLE,
    OPTIONAL_SAVE,
    STANDBY_SAVE,
    STANDBY_ON_REQUEST,
    MEGATRON_SAVE,
    GROUP_SIZE,
    MEGATRON_BLOCKS,
    LOADS_PREVIOUS,
    CONTINUES_PREVIOUS,
)
"""The entries of `ScriptSettings.values` that are not settings."""
MEGATRON_UNTESTED = "PERDURE_MEGATRON_UNTESTED"
"""A rank has this variable only if `megatron_untested` is on. The adapter needs that before its first round."""
IN_PROCESS = "_PERDURE_IN_PROCESS"
"""The same for `restart_mode = "in_process"`."""
SCRIPT_SAVE = "_PERDURE_SCRIPT_SAVE"
"""A variable that a rank has in a round whose `save` is not the launcher's."""
PLUGIN_OVERRIDES = "_PERDURE_PLUGIN_OVERRIDES"
"""A variable with the switches of Bridge that the NeMo-Run plugins set, as `BLOCK.FIELD=true,BLOCK.FIELD=false`."""


class ScriptSettings(msgspec.Struct, frozen=True, tag="script_settings"):
    """The settings that the script has passed to `perdure.configure`, parsed and by name.

    ignored: The harmless fields of other frameworks that have no effect.
    function: The index of the resilient function that the process calls next. None if the process is a rank of the
        latest round. The agent sets it.
    """

    values: dict[str, Value]
    ignored: tuple[str, ...] = ()
    function: int | None = None


class RestartRequest(msgspec.Struct, frozen=True, tag="restart_request"):
    """A rank restricts the job's next restart.

    ends_job: End the job instead of restarting. Otherwise restart without the rank's node.
    is_refusal: perdure makes the request, and not the script.
    if_printed: A regular expression for an error that shows the job's command to be wrong. The agent passes the
        request on only if the rank's stderr has that error.
    """

    ends_job: bool
    reason: str
    is_refusal: bool = False
    if_printed: str | None = None


class OwnCheckpointsDeclared(msgspec.Struct, frozen=True, tag="own_checkpoints"):
    """In `round`, the trainer saves by itself at a stop, and reports that with `FrameworkCheckpoint`.

    new_processes: The restart after that round must replace the processes.
    """

    round: int
    new_processes: bool


class CommandLimits(msgspec.Struct, frozen=True, tag="command_limits"):
    """Which of an operator's commands the trainer cannot obey from `round` on; see `perdure.limit_commands`."""

    round: int = -1
    refusals: dict[str, str] = {}
    saves_itself: bool = False
    needs_numbers: bool = False
    unloadable: tuple[tuple[int, int], ...] = ()


class FrameworkCheckpoint(msgspec.Struct, frozen=True, tag="framework_checkpoint"):
    """The script's framework has committed or loaded a durable checkpoint that perdure did not write.

    round: The round of the rank that reports it.
    seconds: The time from the start of the save to the commit; None for a checkpoint that was loaded.
    """

    step: int
    round: int
    nbytes: int = 0
    seconds: float | None = None
    free_bytes: int | None = None
    """The free space beside a checkpoint that perdure has requested and that nothing will delete."""
    is_unfinished: bool = False
    """The framework has begun this checkpoint in the job, and will never commit that attempt."""
    lacks_state: bool = False
    """The training could not continue exactly from this checkpoint, so it replaces none that is whole."""
    is_last: bool = False
    """With `lacks_state`: no step is left to train, so the checkpoint stores the job's work all the same."""
    directories: tuple[str, ...] = ()
    """Where the framework looks for its checkpoints, if perdure can list all of them."""
    is_kept: bool = False
    """It is exempt from retention, as a `StepOrder` has asked."""
    path: str = ""
    """The path or URL of a checkpoint that was just committed, if it is known."""


class FrameworkSave(msgspec.Struct, frozen=True, tag="framework_save"):
    """The framework's save of `step` to `directory` is its oldest unfinished one, or has failed.

    is_stalled: It has made no progress for `save_timeout`.
    error: Why it has failed. The training continues.
    rank: The lowest rank that has met the error, or -1 if that is unknown.
    is_full: The error is a lack of space.
    lacks_file: The error is a missing file or directory.
    """

    step: int
    round: int
    directory: str
    is_stalled: bool = False
    error: str | None = None
    rank: int = -1
    is_full: bool = False
    lacks_file: bool = False


class PlannedSteps(msgspec.Struct, frozen=True, tag="planned_steps"):
    """The training of `round` is planned to end at `last_step`."""

    round: int = -1
    last_step: int = 0


class InexactResumes(msgspec.Struct, frozen=True, tag="inexact_resumes"):
    """A resume from a checkpoint of `round` would differ or be refused."""

    round: int = -1
    reason: str = ""


class TeardownBegun(msgspec.Struct, frozen=True, tag="teardown_begun"):
    """In `round`, Megatron has finished its steps, saves and evaluations, and closes its loggers and process groups."""

    round: int


class WarmUpProgress(msgspec.Struct, frozen=True, tag="warm_up_progress"):
    """In `round`, `rank` begins the pass of `warm_up_stages`, or has finished it and has found no trace of it."""

    round: int
    rank: int
    is_running: bool


class CalculatedTimeouts(msgspec.Struct, frozen=True, tag="calculated_timeouts"):
    """The timeouts that a rank's script has calculated for this round, in seconds, by section or setting name."""

    round: int
    rank: int
    limits: dict[str, float]


class WarmUpDeclined(msgspec.Struct, frozen=True, tag="warm_up_declined"):
    """The training cannot use `warm_up_stages`. `reason` is a clause that follows "because"."""

    reason: str


class TrainingPhase(msgspec.Struct, frozen=True, tag="training_stage"):
    """perdure's loop or a framework has begun to train in `round`, or has ended its training.

    step: The step at which it has begun or finished. -1 if further steps may follow its end.
    may_be_training: A framework that reports no beginning has loaded its state, and trains unless it `is_finished`.
    keeps_global_batch: The loop has `keep_global_batch=True`, so the job shrinks by default.
    """

    round: int = -1
    has_ended: bool = True
    step: int = -1
    may_be_training: bool = False
    keeps_global_batch: bool = False

    @property
    def is_finished(self) -> bool:
        return self.has_ended and self.step >= 0

    @property
    def is_after_loop(self) -> bool:
        return self.is_finished or (self.has_ended and not self.may_be_training)
