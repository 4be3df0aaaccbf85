"""The table of `growth.py`: what each command and public name is timed by, or why it is not.

A name is `perdure COMMAND`, or the last part of an import path. That of a framework's module keeps the module. A class
stands for all its members, unless some of them are named.
"""

from typing import NamedTuple

import growth_commands as commands
import growth_functions as functions
from growth_commands import requesting, viewing, with_checkpoints, with_shards
from growth_histories import History, Setback
from growth_stopwatch import Workload

from perdure.protocol.control.operator_request import Action


class Case(NamedTuple):
    """One row. Its work is proportional to the size.

    names: The commands or public names, separated by commas.
    usual: The usual size, in `unit`.
    workload: A function, or the name of a part that `peers/growth_worker.py` times in a job.
    """

    names: str
    usual: int
    unit: str
    workload: Workload | str


RANKS = 800
PARAMETERS = 500
LARGE_JOB = History(ranks=256)
AGED_JOB = History(faults=10)
ROLLBACK_STEP = 1


def _views(command: str) -> list[Case]:
    name = f"perdure {command}"
    return [
        Case(name, 40, "faults", viewing(command, "faults", LARGE_JOB)),
        Case(name, RANKS, "ranks", viewing(command, "ranks", History())),
        Case(name, 200, "checkpoints per round", viewing(command, "steps", AGED_JOB)),
        Case(name, 20, "attempts", viewing(command, "attempts", History())),
    ]


def _setbacks(unit: str, setback: Setback) -> Case:
    """All views share the model that these cost time in."""
    return Case("perdure status", 200, unit, viewing("status", "faults", History(ranks=8, steps=1, setback=setback)))


CASES = [
    _setbacks("rejected results", Setback.REJECTED_RESULT),
    _setbacks("skipped steps", Setback.SKIPPED_RESULT),
    _setbacks("rollbacks", Setback.ROLLBACK),
    _setbacks("faults without steps", Setback.SILENT_EXCEPTION),
    *_views("status"),
    *_views("inspect"),
    *_views("inspect --details"),
    *_views("inspect --json"),
    *_views("report --trace=trace.json"),
    Case("perdure jobs", 30, "jobs", commands.list_jobs),
    Case("perdure checkpoints list", 20, "checkpoints", with_checkpoints("list")),
    Case("perdure checkpoints list", 64, "ranks", with_shards("list")),
    Case("perdure checkpoints verify", 20, "checkpoints", with_checkpoints("verify")),
    Case("perdure checkpoints verify", 64, "ranks", with_shards("verify")),
    Case("perdure checkpoints prune", 20, "checkpoints", with_checkpoints("prune --keep=1 --yes")),
    Case("perdure checkpoints prune", 64, "ranks", with_shards("prune --keep=1 --yes")),
    Case("perdure checkpoints keep", 20, "checkpoints", with_checkpoints("keep 1")),
    Case("perdure checkpoints unkeep", 20, "checkpoints", with_checkpoints("unkeep 1")),
    Case("perdure checkpoints copy", 64, "ranks", with_shards("copy --step=1 copied")),
    Case("perdure checkpoints export", PARAMETERS, "tensors", functions.export),
    Case("perdure run, perdure controller", RANKS, "ranks in a start and a restart", commands.start_and_restart),
    Case("perdure controller", RANKS, "ranks in a checkpoint", commands.save_and_replicate),
    Case("perdure checkpoint", RANKS, "ranks", requesting(Action.CHECKPOINT)),
    Case("perdure stop", RANKS, "ranks", requesting(Action.STOP, code=143)),
    Case("perdure set", RANKS, "ranks", requesting(Action.SET, values={"soft_timeout": 70.0})),
    Case("perdure rollback", RANKS, "ranks", requesting(Action.ROLLBACK, step=ROLLBACK_STEP)),
    Case("perdure reload", RANKS, "ranks", requesting(Action.RELOAD)),
    Case("perdure drain", RANKS, "ranks, of which a tenth leave", requesting(Action.DRAIN)),
    Case("perdure grow", RANKS, "ranks", requesting(Action.GROW)),
    Case("perdure chaos", RANKS, "ranks", commands.plan_chaos),
    Case("perdure stacks", RANKS, "ranks", commands.collect_stacks),
    Case("perdure doctor", 100, "nodes", commands.compare_nodes),
    Case("perdure selftest", RANKS, "ranks", commands.judge_selftest),
    Case("perdure rehearse", PARAMETERS, "entries", commands.compare_rehearsals),
    Case("save, async_save", PARAMETERS, "tensors", functions.saving(functions.tensors)),
    Case("save, async_save", 16, "MB", functions.saving(functions.megabytes)),
    Case("save, async_save", 200, "numbers", functions.saving(functions.numbers)),
    Case("load", PARAMETERS, "tensors", functions.loading(functions.tensors)),
    Case("load", 16, "MB", functions.loading(functions.megabytes)),
    Case("load", 200, "numbers", functions.loading(functions.numbers)),
    Case("load", 100, "parameter groups", functions.loading(functions.groups)),
    Case("read_back", PARAMETERS, "tensors", functions.read_back),
    Case("exact_state", PARAMETERS, "parameters", functions.exact_state),
    Case("exact_state", 200, "attributes, saved and loaded", functions.exact_attributes),
    Case("ResumableLoader.state_dict", 2000, "samples", functions.iterate_and_save),
    Case("ResumableLoader.cycle", 50, "epochs", functions.cycle_and_save),
    Case("ResumableLoader.load_state_dict", 10_000, "shuffled samples", functions.resume_sampler),
    Case("ResumableLoader.load_state_dict", 10_000, "streamed samples", functions.resume_stream),
    Case("SeenSamples", 1000, "batches", functions.see_samples),
    Case("steps, Round.steps", 200, "steps", functions.run_steps),
    Case("epochs, Round.epochs", 50, "epochs", functions.run_epochs),
    Case("update_rms", PARAMETERS, "parameters", functions.update_rms),
    Case("determinism_probe", 100, "parameters", functions.probe_determinism),
    Case("Round.replayable", 200, "steps", functions.check_steps),
    Case("Round.replayable", PARAMETERS, "parameters", functions.check_model),
    Case("Round.validate", 50, "values", functions.check_values),
    Case("StepChecker", 200, "microbatches", functions.check_microbatches),
    Case("RerunStateMachine, RerunDataIterator", 200, "microbatches", functions.rerun_microbatches),
    Case("resilient, Steps", PARAMETERS, "parameters in the first steps", "start"),
    Case("Steps", PARAMETERS, "parameters in later steps", "step"),
    Case("Steps", PARAMETERS, "parameters in a checkpoint", "checkpoint"),
    Case("Steps", PARAMETERS, "parameters in a resume", "resume"),
    Case("Checkpointer.restore", PARAMETERS, "parameters", "restore"),
    Case("Checkpointer.check, Checkpointer.prepare", PARAMETERS, "parameters", "check"),
    Case("Checkpointer.save, Checkpointer.finish", PARAMETERS, "parameters", "save"),
    Case("Round.update", PARAMETERS, "parameters", "update"),
]

WITHOUT_ROW = {
    "It only selects one of its subcommands": "perdure checkpoints, main",
    "It writes a script or a file of a fixed length": """
        perdure slurm, perdure keys, LAST, srun_function, FaultTolerancePlugin, PreemptionPlugin""",
    "It becomes one call of scontrol": "perdure requeue",
    "It is an exception": """
        BadFormat, CannotReplay, ConfigurationError, InjectedFault, NotPublished, NotSupervised, NotSupported,
        PeerResultRejected, PerdureError, RankMonitorClientError, RepeatedSample, RestoreError,
        ResultRejected, RoundInterrupted, StateMismatch, StepsDiffer, UnknownSection, UnsavableState, UnsupportedJob,
        UnsupportedVersion, Untrusted, ValuesDiffer, megatron.UnsupportedVersion""",
    "It holds or returns a few values": """
        __version__, current_round, require, MonitorStatus, Saving, RandomState, FrozenState,
        FaultToleranceConfig, HeartbeatTimeouts, RankInfo, SectionTimeouts, WorkloadAction, WorkloadControlRequest,
        RerunErrorInjector, destroy_rerun_state_machine, get_rerun_state_machine, initialize_rerun_state_machine,
        Round.attempt_id, Round.checkpointer, Round.index, Round.local_rank, Round.local_world_size, Round.over,
        Round.rank, Round.resume, Round.settings, Round.supervised, Round.world_size,
        Checkpointer.settings""",
    "It sets a flag or sends one short message, in a world of any size": """
        configure, declare_own_checkpoints, exclude_node, forbid_restart, limit_commands, register_reset,
        report_checkpoint, ProgressMonitor, RankMonitorClient, Round.atomic, Round.keep_initial_random, Round.log,
        Round.must_save, Round.pause, Round.ping, Round.report_activity, Round.resumed_after, Round.section,
        Round.should_stop, Checkpointer.due, Checkpointer.postpone""",
    "It handles at most one batch": """
        ResumableLoader.close, ResumableLoader.end_epoch, ResumableLoader.has_next,
        ResumableLoader.set_sampler_epoch""",
    "It configures a restart in process, which is `resilient`": """
        abort, finalize, health_check, initialize, rank_assignment, Abort, AbortTorchDistributed,
        AbortTransformerEngine, ActivateAllRanks, ActiveWorldSizeDivisibleBy, CallWrapper, ChainedGPUHealthCheck,
        ChainedNVLHealthCheck, ChainedNicHealthCheck, Compose, CudaHealthCheck, FaultCounter, FillGaps, Finalize,
        HealthCheck, Initialize, MaxActiveWorldSize, RetryController, ShiftRanks, ThreadedFinalize, Wrapper""",
    "It passes its tensors to `Checkpointer`": "LocalCheckpointManager",
    "Only perdure calls it, from the rows of `Steps` and `Checkpointer`": """
        Checkpointer.check_optimizers, Checkpointer.check_temporary, Checkpointer.configure,
        Checkpointer.forgo_standbys, Checkpointer.needs_precaution, Checkpointer.note_hook_effect,
        Checkpointer.note_step, Checkpointer.report_pending, Checkpointer.save_precaution""",
    "It needs a job of its framework, which step_cost.py times by the model's size": """
        huggingface.resilient, lightning.resilient""",
    "It needs a job of its framework, which checkpoint_megatron.py times by the model's size": """
        megatron.CheckpointManager, megatron.enable""",
    "It needs a job of its framework, which trainers.py times at one size": "torchtitan.resilient",
}
"""The names that have no row, by the reason."""
