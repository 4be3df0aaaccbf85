"""Every knob of a job, each declared once: a field of `Settings`.

A field says the knob's name, type and default, and its `Knob` what it means and which other knobs it needs or is less
than (`settings_rules.py` checks that, and has the rules of another form). What reads the file, the environment and the
command line, `--help`, the log and the tables in docs/configuration.md are made from it.

Only what all processes of a job must agree on is here. The names are Megatron Bridge's where it has one.
"""

from typing import Annotated, Literal

import msgspec

from .config.knobs import OFF as OFF
from .config.knobs import Knob, KnobKind, knobs_of

SAVE, LOCAL = "save", "non_persistent_local_ckpt_dir"
"""The knobs that name a folder for checkpoints: of the durable tier, and of the local one."""

SOMEWHERE = {f"{SAVE} or {LOCAL}": "without a folder nothing is saved"}
SIMULATED = {"simulate_fault": "without it no rank is broken"}
DURABLE = {SAVE: "without a folder nothing is saved there"}
LEARNING = "it says how limits are learned"
SOUGHT = {"straggler_detection": "without it nobody looks for stragglers"}
ZERO_ROUNDS = {"0": 'write "off" for no limit; num_in_job_restarts = 0 ends the job at its first fault'}

LEAVE_SHARE = 0.9
"""The part of `preempt_time` that the ranks have. In the rest processes end and the verdict is written: a job that is
killed before that is not queued again."""


class Settings(msgspec.Struct, frozen=True):
    """The effective configuration: checked once before anything starts, and sent to each agent in `Welcome`.

    Times are in seconds, and OFF where there is no limit; any other knob that is off is None.
    """

    granularity: Annotated[
        Literal["node", "rank"], Knob("what a dead rank takes out of the plan", group="which ranks run")
    ] = "node"
    active_world_size: Annotated[int | None, Knob("ranks that run; the others are warm reserves", off="all")] = None
    min_world_size: Annotated[int, Knob("with fewer ranks than that the job ends")] = 1
    world_size_multiple_of: Annotated[int, Knob("the number of running ranks is a multiple of it")] = 1
    relay_min_agents: Annotated[
        int | None, Knob("from so many agents on, one in 64 relays the messages of the others", off="no relays")
    ] = 1024

    num_in_job_restarts: Annotated[
        int | None,
        Knob(
            "new rounds after faults, since there was progress",
            group="when the job gives up",
            off="no limit",
            zero=True,
        ),
    ] = 10
    num_job_retries_on_failure: Annotated[
        int | None,
        Knob("the job asks to be queued again so often, since there was progress", off="no limit", zero=True),
    ] = 2
    max_iterations: Annotated[
        int | None, Knob("rounds in all, the first one counted", off="no limit", foreign=ZERO_ROUNDS)
    ] = None
    max_rank_faults: Annotated[int | None, Knob("faults of ranks in all", off="no limit", foreign=ZERO_ROUNDS)] = None

    soft_timeout: Annotated[
        float,
        Knob(
            "Interrupt a rank that makes no progress for this long, except in setup, a pause or a section",
            group="hanging ranks and lost agents",
            off="no interrupt",
            less_than={
                "hard_timeout": "a rank is interrupted in place before it is killed",
                "barrier_timeout": "a hang must be noticed before the wait for the hanging rank is over",
            },
        ),
    ] = 60.0
    hard_timeout: Annotated[
        float,
        Knob(
            "Kill a rank that makes no progress for this long, except in setup, a pause or a section",
            off="no kill",
            less_than={"barrier_timeout": "a hanging rank must be killed before the wait for it is over"},
        ),
    ] = 90.0
    observe_only: Annotated[bool, Knob("hanging ranks are logged, not interrupted or killed")] = False
    rank_section_timeouts: Annotated[
        str, Knob("Timeouts of sections; setup also applies to all work before the first ping", kind=KnobKind.LIMITS)
    ] = "setup=600,step=180,checkpointing=420"
    rank_out_of_section_timeout: Annotated[
        float,
        Knob(
            "Maximum time outside of sections; if you set it, it also applies before the first section", off="no limit"
        ),
    ] = 300.0
    section_warmup_timeout: Annotated[
        float, Knob("the limit of a process's first three sections of a name, if it is longer", zero=True)
    ] = 600.0
    initial_rank_heartbeat_timeout: Annotated[
        float, Knob("for the first heartbeat of a trainer that sends them", off="no limit")
    ] = 1800.0
    rank_heartbeat_timeout: Annotated[float, Knob("for each further heartbeat of such a trainer", off="no limit")] = (
        300.0
    )
    output_timeout: Annotated[
        float, Knob("an unmodified script of which no rank prints anything for so long hangs", off="not looked at")
    ] = OFF
    calc_ft_timeouts: Annotated[bool, Knob("limits of sections and heartbeats are learned")] = False
    safety_factor: Annotated[
        int, Knob("a learned limit is so many times what is usual", needs={"calc_ft_timeouts": LEARNING})
    ] = 5
    ft_state_dir: Annotated[
        str | None,
        Knob(
            "where the file with learned limits is, ft_state.json",
            kind=KnobKind.FOLDER,
            off="in the run directory",
            needs={"calc_ft_timeouts": LEARNING},
        ),
    ] = None
    heartbeat_interval: Annotated[
        float,
        Knob(
            "time between two heartbeats of an agent",
            less_than={"heartbeat_timeout": "a living agent sends at least one heartbeat within the timeout"},
        ),
    ] = 30.0
    heartbeat_timeout: Annotated[
        float,
        Knob(
            "an agent that is silent for so long is lost",
            less_than={"barrier_timeout": "a lost node must be known before the wait for its ranks is over"},
        ),
    ] = 60.0
    takeover_timeout: Annotated[
        float,
        Knob(
            "an agent without controller for so long starts one itself",
            off="never",
            less_than={"controller_timeout": "a controller must come back before agents end their ranks"},
        ),
    ] = 10.0
    controller_timeout: Annotated[float, Knob("an agent without controller for so long ends its ranks")] = 600.0

    forming_timeout: Annotated[
        float, Knob("for all agents and ranks to be there at the start", group="how long perdure waits")
    ] = 600.0
    elastic_wait: Annotated[float, Knob("for more agents at the start, once there are min_world_size ranks")] = 600.0
    startup_timeout: Annotated[float, Knob("for a new process to import its program")] = 600.0
    last_call_wait: Annotated[
        float,
        Knob(
            "for other faults that belong to the first one, at most",
            zero=True,
            less_than={"barrier_timeout": "faults are collected before the ranks are waited for"},
        ),
    ] = 1.0
    barrier_timeout: Annotated[float, Knob("for every rank to come back when a round has ended")] = 120.0
    completion_timeout: Annotated[
        float, Knob("Time for the other ranks to return after the first, not counting pauses and sections")
    ] = 120.0
    termination_grace_time: Annotated[
        float,
        Knob(
            "for ranks to leave when the job stops, or after SIGTERM",
            zero=True,
            less_than={"barrier_timeout": "a killed rank must be gone before the wait for it is over"},
        ),
    ] = 1.0
    preempt_time: Annotated[
        float, Knob("for ranks to save and leave when the job stops, and to have that published", zero=True)
    ] = 60.0
    exit_signal_handler: Annotated[bool, Knob("a scheduler's signal has all ranks save and leave")] = True
    exit_signal: Annotated[
        Literal["SIGTERM", "SIGUSR1", "SIGUSR2"],
        Knob(
            "which one, where a rank gets it",
            foreign={"15": 'write "SIGTERM"', "10": 'write "SIGUSR1"', "12": 'write "SIGUSR2"'},
        ),
    ] = "SIGTERM"
    exit_signal_handler_for_dataloader: Annotated[
        bool, Knob("workers of a DataLoader outlive it, too", needs={"exit_signal_handler": "it says who handles it"})
    ] = True
    exit_duration_in_mins: Annotated[
        int | None, Knob("after so many minutes all ranks save and leave, with code 0", off="no limit")
    ] = None
    exit_interval: Annotated[int | None, Knob("so they do after each step that is a multiple of it", off="no step")] = (
        None
    )
    exit_timeout: Annotated[float, Knob("for a process that has begun to exit, until it is killed")] = 300.0

    straggler_detection: Annotated[bool, Knob("ranks that others wait for are named", group="stragglers")] = True
    calc_relative_gpu_perf: Annotated[bool, Knob("ranks are compared with each other", needs=SOUGHT)] = True
    calc_individual_gpu_perf: Annotated[bool, Knob("and each with its own past", needs=SOUGHT)] = True
    gpu_relative_perf_threshold: Annotated[
        str,
        Knob(
            "below so much of its peers' speed a rank is warned of",
            kind=KnobKind.SHARE,
            needs={"calc_relative_gpu_perf": "it is about that comparison"},
        ),
    ] = "0.7"
    gpu_individual_perf_threshold: Annotated[
        str,
        Knob(
            "or below so much of its own",
            kind=KnobKind.SHARE,
            needs={"calc_individual_gpu_perf": "it is about that comparison"},
        ),
    ] = "0.7"
    on_straggler: Annotated[
        Literal["log", "swap", "stop"],
        Knob("what becomes of one that is warned of: nothing, a reserve gets its seat, or the job stops", needs=SOUGHT),
    ] = "log"
    straggler_report_time_interval: Annotated[
        float, Knob("time between two lines with the speed of ranks", off="none")
    ] = 300.0
    num_gpu_perf_scores_to_print: Annotated[
        int, Knob("so many of the slowest and of the fastest ranks", needs=SOUGHT)
    ] = 5

    rerun_mode: Annotated[
        Literal["disabled", "validate_results", "report_determinism_stats"],
        Knob(
            "whether the trainer's checks count",
            group="wrong results",
        ),
    ] = "validate_results"
    replica_check_interval: Annotated[
        int | None, Knob("steps between two comparisons of the parameters that several ranks hold", off="never")
    ] = 100
    replay_every: Annotated[
        int | None, Knob("each step that is a multiple of it runs twice, and must give the same bits", off="no step")
    ] = None

    respawn: Annotated[
        bool, Knob("a dead process is replaced by a new one, as a reserve", group="processes of ranks")
    ] = True
    restart_mode: Annotated[
        Literal["auto", "process"],
        Knob(
            "auto keeps healthy processes until that fails repeatedly; process replaces all at every restart",
            needs={"respawn": "every restart needs new processes"},
        ),
    ] = "auto"
    recovery_timeout: Annotated[
        float, Knob("a process that is blocked for so long in an abort or teardown is replaced")
    ] = 10.0
    gpu_health_check: Annotated[bool, Knob("check each rank's GPU, NVLinks and NIC at the start and after faults")] = (
        True
    )
    preload: Annotated[
        str | None,
        Knob("what a new process has imported already, besides torch", kind=KnobKind.MODULES, off="torch alone"),
    ] = "auto"
    empty_cuda_cache: Annotated[bool, Knob("cached device memory is given back between two rounds")] = True
    monitor_process_logdir: Annotated[
        str | None, Knob("where each agent keeps a copy of the logs", kind=KnobKind.FOLDER, off="nowhere")
    ] = None

    simulate_fault: Annotated[bool, Knob("one rank is broken on purpose, once in a job", group="faults on purpose")] = (
        False
    )
    simulated_fault_type: Annotated[
        Literal["random", "rank_killed", "rank_hung"], Knob("how: SIGKILL or SIGSTOP", needs=SIMULATED)
    ] = "random"
    simulated_fault_rank: Annotated[int | None, Knob("whom", off="a random one", zero=True, needs=SIMULATED)] = None
    simulated_fault_base_delay: Annotated[
        float, Knob("after all ranks have run for so long", zero=True, needs=SIMULATED)
    ] = 0.0

    save: Annotated[
        str | None,
        Knob(
            "where checkpoints are published; all nodes see it",
            group="checkpoints",
            kind=KnobKind.FOLDER,
            off="nowhere",
        ),
    ] = None
    save_interval: Annotated[
        int | Literal["auto", "continuous"] | None,
        Knob("steps between two saves there", off="none is due", needs=DURABLE),
    ] = None
    most_recent_k: Annotated[
        int | None,
        Knob(
            "so many published checkpoints are kept",
            off="all",
            needs={SAVE: "without a folder nothing is kept there"},
            foreign={"-1": 'write "off" to keep all of them'},
        ),
    ] = None
    ckpt_step: Annotated[
        int | None,
        Knob(
            "the job resumes from this step and no other",
            off="the newest",
            needs={f"{SAVE} or {LOCAL}": "a checkpoint is looked for where checkpoints are saved"},
        ),
    ] = None
    async_save: Annotated[bool, Knob("training does not wait for the disk", needs=SOMEWHERE)] = True
    on_busy: Annotated[
        Literal["skip", "wait"],
        Knob(
            "what a save does while all buffers are being written",
            needs={**SOMEWHERE, "async_save": "a save that training waits for is over before the next one begins"},
        ),
    ] = "skip"
    save_timeout: Annotated[float, Knob("time for one save to be written and published", needs=SOMEWHERE)] = 600.0

    non_persistent_local_ckpt_dir: Annotated[
        str | None,
        Knob(
            "where each node keeps checkpoints of its own",
            group="checkpoints on the nodes' own disks, fast and gone with the node",
            kind=KnobKind.FOLDER,
            off="nowhere",
            needs={"non_persistent_save_interval": "without it nothing is saved there"},
        ),
    ] = None
    non_persistent_save_interval: Annotated[
        int | None,
        Knob(
            "steps between two saves there",
            off="none is due",
            needs={LOCAL: "without a folder nothing is saved there"},
            less_than={"save_interval": "a node's own checkpoints are the more frequent ones"},
        ),
    ] = None
    non_persistent_local_ckpt_algo: Annotated[
        Literal["fully_parallel", "atomic"],
        Knob("each rank keeps its share, or all that it holds", needs={LOCAL: "it says what is kept in that folder"}),
    ] = "fully_parallel"
    replication: Annotated[
        int,
        Knob(
            "other nodes that hold a copy of what a node keeps",
            zero=True,
            needs={LOCAL: "what is copied to other nodes is what a node keeps in that folder"},
            foreign={"true": "write replication = 1, the number of other nodes", "false": "write replication = 0"},
        ),
    ] = 0
    on_partial_checkpoint: Annotated[
        Literal["stop", "start_over"],
        Knob(
            "what the job does if shards of its local checkpoints are missing and no other checkpoint exists",
            needs={LOCAL: "only a local checkpoint can lose some of its shards with a node"},
        ),
    ] = "stop"

    @property
    def lead_s(self) -> float:
        """How long ranks may take to save and leave, from the request on, in seconds."""
        return max(self.preempt_time * LEAVE_SHARE, self.termination_grace_time)


KNOBS = knobs_of(Settings)

ALWAYS = "this is always so"
CHECKED = "the trainer says what is checked, by round.validate, with spikes=True for spikes"
ONE_WRITER = "each rank has one writer process of perdure's, used for every save"
COPIES = "replication says how many other nodes hold a copy (a factor of 2 is replication = 1), and perdure says which"

REFUSED: dict[str, str] = {
    "stop_if_detected": "it is on_straggler = stop here, and the job saves its last step then",
    "report_time_interval": "it is straggler_report_time_interval here",
    "enable_logging": "stragglers are always logged; straggler_report_time_interval = off leaves out the scores",
    "logger_name": "there is one log",
    "profiling_interval": "every step is measured, and no profiler is needed for it",
    "enabled": "perdure is on for what `perdure run` starts and off for everything else",
    "monitor_thread_interval": "an interrupt is delivered when it comes; no thread polls for it",
    "monitor_process_interval": "the kernel tells the agent of an exit at once; no process polls for it",
    "progress_watchdog_interval": "progress is stamped where it happens; no watchdog polls for it",
    "monitor_process_logfile": "there is one file for each rank: name their folder, with monitor_process_logdir",
    "cuda_health_check_timeout": "it is recovery_timeout here",
    "check_for_nan_in_loss": CHECKED,
    "check_for_spiky_loss": CHECKED,
    "spiky_loss_factor": CHECKED,
    "load": "a job resumes from where it saves; `perdure checkpoints copy` brings a checkpoint there",
    "save_retain_interval": "checkpoints are kept by number, with most_recent_k",
    "non_persistent_ckpt_type": "it is local as soon as non_persistent_local_ckpt_dir is set, and there is no other",
    "non_persistent_global_ckpt_dir": "what all nodes see is in save; a node's own is in non_persistent_local_ckpt_dir",
    "ckpt_format": "a checkpoint always is torch_dist: files of torch.distributed.checkpoint",
    "async_strategy": ONE_WRITER,
    "use_persistent_ckpt_worker": ONE_WRITER,
    "ckpt_assume_constant_structure": "the layout is checked at every save, and made anew only where it changed",
    "fully_parallel_save": ALWAYS,
    "fully_parallel_load": ALWAYS,
    "ckpt_fully_parallel_save": ALWAYS,
    "ckpt_fully_parallel_load": ALWAYS,
    "verify_integrity": ALWAYS,
    "replication_jump": COPIES,
    "replication_factor": COPIES,
}
"""Names of restart and checkpoint settings of Megatron Bridge, Megatron-LM and NeMo that could have no effect here, and
why."""
