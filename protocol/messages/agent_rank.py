"""Every message between an agent and the worker runtime in one of its ranks.

They travel over a private pair of connected SOCK_SEQPACKET sockets, inherited by the rank: one message a packet,
ordered, never lost while both live, and the kernel tells each side at once when the other is gone.
"""

import msgspec

from ..checkpoints import NO_FAULTS, FaultRate, Resume, SaveId, SaveReports
from ..control.chaos import PlannedFault, StepStruck
from ..faults import Fault
from ..names import NO_ROUND
from ..reports.checked_step import CheckedStep
from ..reports.model_hash import HashedParameters, ModelHash, TellParameters
from ..reports.position import Operation
from ..settings import Settings
from .log_line import LogLine

RANK_MESSAGE_LIMIT = 131_072
"""Bytes of the largest packet."""

# ---- rank -> agent --------------------------------------------------------------------------------------------


class Ready(msgspec.Struct, frozen=True, tag="ready", omit_defaults=True):
    """At the gate.

    round: the last one entered.
    port: held open for the next round's store.

    fault: why this process came back from `round`; None if it was merely interrupted, or never ran.
    where: `file:line` at which the interrupt found the main thread.
    in_collective: whether that was in a collective.
    swallowed: `file:line`s that caught the interrupt and went on.
    timings: seconds spent in abort, unwind, finalize, health.
    """

    round: int = NO_ROUND
    port: int = 0
    fault: Fault | None = None
    where: str = ""
    in_collective: bool = False
    swallowed: tuple[str, ...] = ()
    timings: dict[str, float] = {}


class Entered(msgspec.Struct, frozen=True, tag="entered"):
    """The training function is entered for `round`."""

    round: int


class Raised(msgspec.Struct, frozen=True, tag="raised"):
    """The training function failed. Comes before the clean-up, so that peers learn of it at once; `Ready` follows."""

    fault: Fault


class Returned(msgspec.Struct, frozen=True, tag="returned"):
    """The training function of `round` returned.

    left: this rank was told to leave it after the step on which all had agreed. Without that its work is complete.
    exit_code: the function raised SystemExit with this code; None if it returned.
    """

    round: int
    left: bool = False
    exit_code: int | None = None


class Passed(msgspec.Struct, frozen=True, tag="passed"):
    """Answer to HoldSteps.

    step: the last one for which `should_stop` returned False in `round`, -1 if none.
    repeats: how many more times `should_stop` was called with that step.
    own_handler: the trainer has installed its own handler for the stop signal.
    """

    round: int
    step: int
    repeats: int = 0
    own_handler: bool = False


class Parked(msgspec.Struct, frozen=True, tag="parked"):
    """The rank waits in repeated call number `repeat` of `should_stop`, ready to stop at its finished step."""

    round: int
    repeat: int


class Located(msgspec.Struct, frozen=True, tag="located"):
    """Answer to Locate: the operations of torch.distributed that the rank is in, and has entered (see `Position`)."""

    question: int
    begun: tuple[Operation, ...]
    entered: tuple[tuple[str, int], ...]


class Leaving(msgspec.Struct, frozen=True, tag="leaving"):
    """Last words: this process is about to exit, on its own will. `fault` says why, if the training function was
    left."""

    code: int
    fault: Fault | None = None


class Recovering(msgspec.Struct, frozen=True, tag="recovering", omit_defaults=True):
    """The step of an in-process recovery that the rank is in. The agent replaces a process whose step is overdue.

    step: its description for the log; empty if no step is under way any more.
    elapsed_s: how long it has taken so far.
    failed: it has failed, `step` says how, and the process is to be replaced at once.
    """

    step: str
    elapsed_s: float = 0.0
    failed: bool = False


class Exiting(msgspec.Struct, frozen=True, tag="exiting"):
    """The interpreter of this process has begun to exit.

    code: with which one, as far as that is known.
    """

    code: int


class Lingers(msgspec.Struct, frozen=True, tag="lingers"):
    """No function of perdure's is under way.

    where: what the main thread does, for people.
    """

    where: str


class Signalled(msgspec.Struct, frozen=True, tag="signalled"):
    """This process has got the signal by which the whole job is asked to stop."""

    number: int


class Step(msgspec.Struct, frozen=True, array_like=True):
    """One import of the program's.

    changes: variables of the environment that were set since the one before, or deleted (None).
    """

    module: str
    changes: tuple[tuple[bytes, bytes | None], ...] = ()


class Imported(msgspec.Struct, frozen=True, tag="imported"):
    """What the program of this process had imported when it first came to the gate, told once, before `Ready`.

    changes: of the environment, after the last step.
    paths: what it had put before libraries into `sys.path`.
    cut: why what came after the last step is not told; empty if all is.
    """

    steps: tuple[Step, ...] = ()
    changes: tuple[tuple[bytes, bytes | None], ...] = ()
    paths: tuple[str, ...] = ()
    cut: str = ""


class Importing(msgspec.Struct, frozen=True, tag="importing"):
    """A plain program, which comes to no gate, is about to import `module`, the next of its libraries.

    changes: variables of the environment that were set since the one before, or deleted (None).
    paths, cut: as in `Imported`; with `cut` nothing follows.
    """

    module: str
    changes: tuple[tuple[bytes, bytes | None], ...] = ()
    paths: tuple[str, ...] = ()
    cut: str = ""


# ---- agent -> rank --------------------------------------------------------------------------------------------


class Enter(msgspec.Struct, frozen=True, tag="enter", omit_defaults=True):
    """Take this seat: set the environment and call the training function.

    rank is RESERVE for a process that stays at the gate.

    epoch, function, resume: for saves of this round, and from which save it resumes.
    settings: the job's, as its controller has them: so all ranks of a round act on the same ones, whenever their
        processes were started.
    doubted: steps of which the rank says when it accepts their results.
    chaos: faults that it does to its own steps.
    faults: how often the job has failed before.
    node: the rank's, and keys: where the job's keys.json is; both for checkpoints.
    environ: variables that a resilient function needs and that the process was not started with.
    group_rank, group_world_size: the number of the rank's node, and how many nodes have ranks.
    """

    round: int
    rank: int
    world_size: int
    local_rank: int
    local_world_size: int
    master_addr: str
    master_port: int
    job: str
    epoch: int = 0
    resume: Resume | None = None
    settings: Settings = Settings()
    node: str = ""
    keys: str = ""
    function: int = 0
    doubted: tuple[int, ...] = ()
    chaos: tuple[PlannedFault, ...] = ()
    faults: FaultRate = NO_FAULTS
    environ: dict[str, str] = {}
    group_rank: int = 0
    group_world_size: int = 1


class Interrupt(msgspec.Struct, frozen=True, tag="interrupt"):
    """Round `round` is over: abort communicators, leave the training function, come to the gate."""

    round: int
    cause: str


class HoldSteps(msgspec.Struct, frozen=True, tag="hold"):
    """The job is asked to stop: pass no further step of `round`, and say which was the last.

    planned: another round follows. Otherwise a trainer with its own signal handler gets the stop signal.
    """

    round: int
    planned: bool = False


class StopAt(msgspec.Struct, frozen=True, tag="stop_at"):
    """All ranks leave the training function of `round` after `step`. See `Directive.stop_repeats` for `repeats`."""

    round: int
    step: int
    repeats: int = 0


class Locate(msgspec.Struct, frozen=True, tag="locate"):
    """This rank hangs, or another one: print the stacks of all threads, and tell in which operations it is.

    question: a number, which the answer repeats.
    """

    question: int


class CancelSaves(msgspec.Struct, frozen=True, tag="drop"):
    """These saves cannot be complete any more, since another rank did not save them: give up what is not written."""

    saves: tuple[SaveId, ...]


class BreakDown(msgspec.Struct, frozen=True, tag="break_down"):
    """Do this to yourself, in the main thread, at once or in its step: a fault of the job's chaos plan."""

    fault: PlannedFault


class Finish(msgspec.Struct, frozen=True, tag="finish"):
    """The job is over. A process whose function returned, and a reserve with code 0, return from the decorator; the
    others exit with `code`. With `exits`, all ranks have called `sys.exit`, so a reserve exits too."""

    code: int
    reason: str
    exits: bool = False


FromRank = (
    Ready
    | Entered
    | Raised
    | Returned
    | Passed
    | Parked
    | CheckedStep
    | ModelHash
    | HashedParameters
    | Located
    | Leaving
    | Recovering
    | Exiting
    | Lingers
    | SaveReports
    | LogLine
    | Imported
    | Importing
    | Signalled
    | StepStruck
)
ToRank = Enter | Interrupt | HoldSteps | StopAt | Locate | TellParameters | CancelSaves | BreakDown | Finish
