"""Draws a job's setup and its actions from a seed.

The actions come in *episodes* of one to four that overlap. The job must recover before the next episode begins. A seed
fixes the actions and their delays, but not the instructions at which they arrive, so its runs differ.

Some episodes end the job, which then continues as a new attempt on nodes with empty disks.
"""

import enum
from collections.abc import Iterator
from random import Random
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

STEP_S = 0.4
"""The time that the trainer sleeps in each step."""
EPOCH_STEPS = 5
"""The length of an epoch of epoch_trainer.py."""
TIMEOUT_S = 10
"""After this time, the job treats a rank as hung or a node as lost. A busy machine stalls a process for less."""
STANDBY_SEEDS = range(2_000_000_000, 3_000_000_000)
"""These seeds have sharded state, and half of their episodes aim a second fault at a standby checkpoint's write."""
MOVE_SEEDS = range(3_000_000_000, 4_000_000_000)
"""These seeds have stub GPUs and a spare node, and half of their episodes are a preventive move."""
BRIDGE_SEEDS = range(4_000_000_000, 5_000_000_000)
"""These seeds run Megatron Bridge, the even ones with perdure's writer. bridge/schedule.py draws their actions."""
PARALLEL_SEEDS = range(5_000_000_000, 6_000_000_000)
"""These run Bridge with a pipeline and two ranks per node. bridge/parallel_schedule.py draws their actions.

Any eight consecutive seeds have each combination of the writer, the layout and the granularity.
"""
STAGES = {"tensor": 2, "experts": 3}
"""The layouts of those seeds, and their numbers of pipeline stages. Each stage fills one node."""
BRIDGE_SCRIPT = "bridge/trainer.py"
DEFAULT_SEEDS = (0, 3, 7)
"""The seeds with these remainders modulo 9 have no setting beyond the README's command."""
END_SHARE = 0.4
"""The probability that an episode which ends the job follows an ordinary one."""
ACTIONS_BEFORE_END = 2
"""A job does not end before it has had this many actions, so that it has a past."""
HELD_WRITE_S = 3.0
"""How long an episode delays a write, which would otherwise end within milliseconds."""


class Kind(enum.Enum):
    """A kind of action. actions.py, ends.py, bridge/outages.py and bridge/step_actions.py describe each."""

    RAISE = "raise_error"
    HANG = "hang"
    GPU_ERROR = "gpu_error"
    GPU_NETWORK_ERROR = "gpu_network_error"
    GPU_NEEDS_RESET = "gpu_needs_reset"
    FAULT_DURING_MOVE = "fault_during_move"
    HANG_IN_STEP = "hang_in_step"
    FAULTY_GPU = "faulty_gpu"
    SLOW_GPU = "slow_gpu"

    KILL_RANK = "kill_rank"
    KILL_SPARE = "kill_spare"
    KILL_FORK_SERVER = "kill_fork_server"
    KILL_WRITER = "kill_writer"
    KILL_SAVE_WORKER = "kill_save_worker"
    KILL_DAEMON = "kill_daemon"
    KILL_CONTROLLER = "kill_controller"
    FREEZE_RANK = "freeze_rank"
    FREEZE_FORK_SERVER = "freeze_fork_server"
    FREEZE_WRITER = "freeze_writer"
    FREEZE_SAVE_WORKER = "freeze_save_worker"
    FREEZE_DAEMON = "freeze_daemon"
    FREEZE_CONTROLLER = "freeze_controller"

    KILL_AGENT = "kill_agent"
    FREEZE_AGENT = "freeze_agent"
    LOSE_NODE = "lose_node"
    PARTITION = "partition"
    TERMINATE = "terminate"

    FILL_LOCAL = "fill_local"
    READ_ONLY_LOCAL = "read_only_local"
    FILL_DURABLE = "fill_durable"
    READ_ONLY_DURABLE = "read_only_durable"
    BUCKET_REFUSES = "bucket_refuses"
    BUCKET_HANGS = "bucket_hangs"
    BUCKET_LOSES_REPLIES = "bucket_loses_replies"
    BUCKET_DOWN = "bucket_down"
    FILL_RUN_DIR = "fill_run_dir"
    FREEZE_RUN_DIR = "freeze_run_dir"
    REMOVE_RUN_FILE = "remove_run_file"
    DAMAGE = "damage"

    STALL_SITE = "stall_site"
    STALL_ONE_NODE = "stall_one_node"
    READ_ONLY_NODE = "read_only_node"
    SILENCE_NODES = "silence_nodes"
    FILL_SITE = "fill_site"

    CHECKPOINT = "checkpoint"
    SET = "set"
    MOVE = "move"
    ROLLBACK = "rollback"
    ROLLBACK_TO_DAMAGED = "rollback_to_damaged"
    RELOAD = "reload"
    DRAIN = "drain"
    STACKS = "stacks"

    PREEMPT = "preempt"
    STOP = "stop"
    STOP_IN_SETUP = "stop_in_setup"
    LOSE_NODE_FOR_GOOD = "lose_node_for_good"
    FAIL_LAST_ROUND = "fail_last_round"
    FAIL_EVERY_SETUP = "fail_every_setup"
    KILL_AFTER_TRAINING = "kill_after_training"


WEIGHTS = {
    Kind.RAISE: 6,
    Kind.KILL_RANK: 6,
    Kind.LOSE_NODE: 6,
    Kind.READ_ONLY_LOCAL: 3,
    Kind.KILL_CONTROLLER: 3,
    Kind.PARTITION: 3,
    Kind.DAMAGE: 3,
    Kind.CHECKPOINT: 3,
    Kind.GPU_ERROR: 2,
    Kind.GPU_NETWORK_ERROR: 2,
    Kind.KILL_WRITER: 2,
    Kind.KILL_DAEMON: 2,
    Kind.FILL_LOCAL: 2,
    Kind.FILL_DURABLE: 2,
    Kind.READ_ONLY_DURABLE: 2,
    Kind.SET: 2,
    Kind.ROLLBACK: 2,
    Kind.ROLLBACK_TO_DAMAGED: 2,
    Kind.LOSE_NODE_FOR_GOOD: 4,
    Kind.PREEMPT: 3,
    Kind.STOP_IN_SETUP: 3,
    Kind.STOP: 2,
    Kind.FAIL_LAST_ROUND: 2,
    Kind.KILL_AFTER_TRAINING: 2,
}
"""How much more often than the others a kind is drawn."""

NEEDS_GPUS = {Kind.GPU_ERROR, Kind.GPU_NETWORK_ERROR}
NEEDS_MEGATRON = {Kind.KILL_SAVE_WORKER, Kind.FREEZE_SAVE_WORKER}
STALLS = {Kind.STALL_SITE, Kind.STALL_ONE_NODE}
SITE_OUTAGES = STALLS | {Kind.READ_ONLY_NODE, Kind.SILENCE_NODES, Kind.FILL_SITE}
"""Only the Bridge seeds have these."""
STEP_FAULTS = {Kind.HANG_IN_STEP, Kind.FAULTY_GPU, Kind.SLOW_GPU}
"""Only the parallel seeds have these."""
PREVENTIVE_MOVES = (Kind.GPU_NEEDS_RESET, Kind.FAULT_DURING_MOVE)
LOCAL_OUTAGES = {Kind.FILL_LOCAL, Kind.READ_ONLY_LOCAL}
DIRECTORY_OUTAGES = {Kind.FILL_DURABLE, Kind.READ_ONLY_DURABLE}
BUCKET_OUTAGES = {Kind.BUCKET_REFUSES, Kind.BUCKET_HANGS, Kind.BUCKET_LOSES_REPLIES, Kind.BUCKET_DOWN}
RUN_DIR_FAULTS = {Kind.FILL_RUN_DIR, Kind.FREEZE_RUN_DIR, Kind.REMOVE_RUN_FILE}
OUTAGES = LOCAL_OUTAGES | DIRECTORY_OUTAGES | BUCKET_OUTAGES | RUN_DIR_FAULTS
COMMANDS = {Kind.CHECKPOINT, Kind.SET, Kind.MOVE, Kind.ROLLBACK, Kind.RELOAD, Kind.DRAIN, Kind.STACKS, Kind.STOP}
STOPS = {Kind.TERMINATE, Kind.PREEMPT, Kind.STOP}
SUDDEN_ENDS = {Kind.PREEMPT, Kind.STOP, Kind.LOSE_NODE_FOR_GOOD}
"""These ends may come at any moment, also during a recovery."""
ENDS = SUDDEN_ENDS | {Kind.STOP_IN_SETUP, Kind.FAIL_LAST_ROUND, Kind.FAIL_EVERY_SETUP, Kind.KILL_AFTER_TRAINING}
BEFORE_END = {Kind.RAISE, Kind.KILL_RANK, Kind.GPU_ERROR}
DURING_END = {Kind.KILL_RANK, Kind.KILL_WRITER, Kind.KILL_DAEMON, Kind.KILL_CONTROLLER, Kind.FILL_DURABLE}
SECOND_FAULTS = {
    Kind.KILL_RANK,
    Kind.KILL_WRITER,
    Kind.KILL_DAEMON,
    Kind.KILL_CONTROLLER,
    Kind.KILL_AGENT,
    Kind.LOSE_NODE,
    Kind.PARTITION,
    Kind.TERMINATE,
    Kind.FILL_LOCAL,
    Kind.FILL_DURABLE,
    Kind.BUCKET_DOWN,
}
"""What may strike while a standby checkpoint is being written."""


class Setup(msgspec.Struct, frozen=True, kw_only=True):
    """A job and its cluster."""

    script: str = "trainer.py"
    """That, which restarts in process, "epoch_trainer.py", which restarts in new processes, or BRIDGE_SCRIPT."""
    model: str = "ddp"
    """Either "ddp", whose ranks are replicas of each other, or "fsdp", whose ranks are not."""
    training_nodes: int = 2
    spare_nodes: int = 0
    ranks_per_node: int = 1
    granularity: str = "node"
    save_interval: int | str = 12
    local_interval: int | str | None = 3
    """None if the job has no local tier."""
    standby_interval: int | None = None
    """None leaves the default."""
    replication: int = 0
    has_bucket: bool = False
    has_gpus: bool = False
    has_defaults: bool = False
    """The job has only the settings of the README's command, and none of tests/steady.py."""
    has_megatrons_writer: bool = False
    layout: str | None = None
    """A key of STAGES, or None for data parallelism alone."""

    @property
    def is_bridge(self):
        return self.script == BRIDGE_SCRIPT

    @property
    def world_size(self):
        return self.training_nodes * self.ranks_per_node

    @property
    def nodes(self):
        return [f"n{index}" for index in range(self.training_nodes + self.spare_nodes)]


class Planned(NamedTuple):
    """One action of an episode."""

    number: int
    """Counts the actions of the seed, from 1."""
    kind: Kind
    delay_s: float
    """The time since the start of the previous action, or since the beginning of the episode's step."""
    duration_s: float
    """How long the fault lasts, if it is of a kind that passes."""
    seed: int
    """Draws the target among those that exist at the time."""


class Episode(NamedTuple):
    """Actions that overlap."""

    follows_checkpoint: bool
    """Whether the episode begins in the step after a periodic checkpoint, while that is being written or is new."""
    actions: list[Planned]

    @property
    def end(self) -> Kind | None:
        """The kind of the action that ends the job, if any."""
        return next((planned.kind for planned in self.actions if planned.kind in ENDS), None)


def draw_setup(seed: int) -> Setup:
    if seed in BRIDGE_SEEDS:
        return _bridge_setup(seed)
    if seed in PARALLEL_SEEDS:
        return _parallel_setup(seed)
    random = Random(f"setup {seed}")
    training_nodes, spare_nodes, ranks_per_node = random.choice([(2, 0, 1), (2, 1, 1), (2, 1, 1), (3, 0, 1), (2, 0, 2)])
    local_interval = random.choice([None, 2, 3, 5, "auto"])
    replication = 0
    if local_interval is not None:
        replication = random.choice([0, 0, 1])
    (extra,) = random.choices(["none", "bucket", "gpus"], [6, 1, 1])  # the CUDA environment lacks obstore
    script = "trainer.py"
    if seed % 3 == 0:
        script = "epoch_trainer.py"
    setup = Setup(
        model=random.choice(["ddp", "ddp", "ddp", "fsdp"]),
        training_nodes=training_nodes,
        spare_nodes=spare_nodes,
        ranks_per_node=ranks_per_node,
        granularity=random.choice(["node", "rank"]),
        save_interval=random.choice([8, 12, "auto"]),
        local_interval=local_interval,
        replication=replication,
        has_bucket=extra == "bucket",
        has_gpus=extra == "gpus",
        script=script,
    )
    if seed in MOVE_SEEDS:
        setup = replace(setup, training_nodes=2, spare_nodes=1, has_gpus=True, has_bucket=False)
        return replace(setup, model=random.choice(["ddp", "fsdp", "fsdp"]))
    if seed in STANDBY_SEEDS:
        setup = _with_standbys(setup, seed)
    if seed % 9 in DEFAULT_SEEDS:
        return _with_defaults(setup)
    return setup


def _bridge_setup(seed: int) -> Setup:
    return Setup(
        script=BRIDGE_SCRIPT, spare_nodes=1, local_interval=None, has_gpus=True, has_megatrons_writer=seed % 2 == 1
    )


def _parallel_setup(seed: int) -> Setup:
    layout = list(STAGES)[seed // 2 % 2]
    granularity = ("node", "rank")[seed // 4 % 2]
    return replace(
        _bridge_setup(seed), layout=layout, training_nodes=STAGES[layout], ranks_per_node=2, granularity=granularity
    )


def _with_defaults(setup: Setup) -> Setup:
    """Keep only what is no setting: the script and the hardware."""
    return Setup(
        script=setup.script,
        model=setup.model,
        training_nodes=setup.training_nodes,
        ranks_per_node=setup.ranks_per_node,
        has_gpus=setup.has_gpus,
        save_interval=500,
        local_interval=None,
        has_defaults=True,
    )


def _with_standbys(setup: Setup, seed: int) -> Setup:
    """Shard the state. Any four consecutive seeds have the default interval, a local tier, and stub GPUs."""
    setup = replace(setup, model="fsdp", standby_interval=1, local_interval=None, replication=0)
    match seed % 4:
        case 1:
            return replace(setup, has_gpus=True, has_bucket=False)
        case 2:
            return replace(setup, local_interval=5, replication=seed // 4 % 2)
        case 3:
            return replace(setup, standby_interval=None, save_interval=50)
    return setup


def possible_kinds(setup: Setup) -> list[Kind]:
    impossible = NEEDS_MEGATRON | SITE_OUTAGES | STEP_FAULTS
    if not setup.has_gpus:
        impossible |= NEEDS_GPUS
    if not (setup.has_gpus and setup.spare_nodes):
        impossible.update(PREVENTIVE_MOVES)
    if setup.has_defaults:
        impossible |= {Kind.SET, Kind.MOVE, Kind.FAIL_LAST_ROUND}
    if setup.spare_nodes:
        impossible.add(Kind.LOSE_NODE_FOR_GOOD)
    else:
        impossible |= {Kind.KILL_SPARE, Kind.DRAIN}
    if setup.local_interval is None:
        impossible |= LOCAL_OUTAGES
    if setup.has_bucket:
        impossible |= DIRECTORY_OUTAGES
    else:
        impossible |= BUCKET_OUTAGES
    return [kind for kind in Kind if kind not in impossible]


def draw_episodes(seed: int, actions: int) -> Iterator[Episode]:
    """Yield episodes until they have at least that many actions. A longer schedule begins with the shorter one."""
    random = Random(f"episodes {seed}")
    for_ends = Random(f"ends {seed}")
    kinds = possible_kinds(draw_setup(seed))
    ordinary = [kind for kind in kinds if kind not in ENDS and kind not in PREVENTIVE_MOVES]
    number = 0
    may_end = False
    while number < actions:
        if may_end and for_ends.random() < END_SHARE:
            episode = _draw_end(for_ends, kinds, number)
        elif seed in MOVE_SEEDS and random.random() < 0.5:
            episode = _draw_overlapping(random, 0.0, [random.choice(PREVENTIVE_MOVES)], number)
        elif seed in STANDBY_SEEDS and random.random() < 0.5:
            episode = _draw_double_fault(random, ordinary, number)
        else:
            episode = _draw_overlapping(random, _draw_first_delay_s(random), _draw_kinds(random, ordinary), number)
        number += len(episode.actions)
        may_end = episode.end is None and number >= ACTIONS_BEFORE_END
        yield episode


def _draw_first_delay_s(random: Random) -> float:
    return random.choice([0.0, random.uniform(0, STEP_S), random.uniform(0, STEP_S)])


def _draw_overlapping(random: Random, delay_s: float, drawn: list[Kind], last_number: int) -> Episode:
    planned = []
    for number, kind in enumerate(drawn, last_number + 1):
        planned.append(Planned(number, kind, delay_s, _draw_duration_s(random, kind), random.getrandbits(32)))
        delay_s = random.uniform(0, random.choice([0.02, 0.2, 0.6, 1.5]))
    return Episode(follows_checkpoint=random.random() < 0.5, actions=planned)


def _draw_end(random: Random, kinds: list[Kind], last_number: int) -> Episode:
    """End the job. A sudden end may follow a fault, and may meet another one."""
    end = _draw_one(random, kinds, ENDS)
    drawn = [end]
    if end in SUDDEN_ENDS and random.random() < 0.5:
        drawn.insert(0, _draw_one(random, kinds, BEFORE_END))
    if end in SUDDEN_ENDS and random.random() < 0.3:
        drawn.append(_draw_one(random, kinds, DURING_END))
    return _draw_overlapping(random, _draw_first_delay_s(random), drawn, last_number)


def _draw_one(random: Random, kinds: list[Kind], among: set[Kind]) -> Kind:
    candidates = [kind for kind in kinds if kind in among]
    (kind,) = random.choices(candidates, [WEIGHTS.get(kind, 1) for kind in candidates])
    return kind


def _draw_double_fault(random: Random, kinds: list[Kind], last_number: int) -> Episode:
    """Freeze a writer, destroy a rank's state, and strike again before that writer can store its standby checkpoint."""
    first = random.choice([kind for kind in kinds if kind in (Kind.KILL_RANK, Kind.GPU_ERROR)])
    second = _draw_one(random, kinds, SECOND_FAULTS)
    second_s = _draw_duration_s(random, second)
    if second in OUTAGES:
        second_s += HELD_WRITE_S  # so that the writer meets it
    actions = [
        Planned(last_number + 1, Kind.FREEZE_WRITER, STEP_S / 4, HELD_WRITE_S, random.getrandbits(32)),
        Planned(last_number + 2, first, STEP_S / 8, 0.0, random.getrandbits(32)),
        Planned(last_number + 3, second, random.uniform(STEP_S, HELD_WRITE_S / 2), second_s, random.getrandbits(32)),
    ]
    return Episode(follows_checkpoint=False, actions=actions)


def _draw_kinds(random: Random, kinds: list[Kind]) -> list[Kind]:
    """Draw the kinds of one episode. Outages come first, so that the other actions meet them.

    Only KILL_RANK may repeat, because the job rightly blames its checkpoint or its script for a repeated failure.
    """
    left = list(kinds)
    drawn = []
    for _ in range(random.choice([1, 1, 2, 2, 2, 3, 3, 4])):
        (kind,) = random.choices(left, [WEIGHTS.get(kind, 1) for kind in left])
        drawn.append(kind)
        if kind is not Kind.KILL_RANK:
            left.remove(kind)
    if random.random() < 0.75:
        drawn.sort(key=lambda kind: kind not in OUTAGES)
    return drawn


def _draw_duration_s(random: Random, kind: Kind) -> float:
    if kind is Kind.KILL_AFTER_TRAINING:
        return HELD_WRITE_S
    if kind is Kind.STOP_IN_SETUP:
        return random.choice([0.5, 2, 90])  # the last outlasts `preempt_time`
    if kind in OUTAGES:
        return random.choice([1, 2, 2, 3, 3, 7])
    if kind in (Kind.KILL_AGENT, Kind.LOSE_NODE, Kind.DRAIN):
        return random.choice([0, 0, 0, 2, 1.6 * TIMEOUT_S])
    return random.choice([0.5, 1, 2, 1.6 * TIMEOUT_S])
