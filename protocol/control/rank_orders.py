"""How an operator's request reaches the running ranks without a restart.

A checkpoint on request, or a change of when and where ranks save, must happen at the same step on all ranks. The
controller sends a `StepQuestion`. Each rank answers with the last step that it has reached, and waits if it reaches
another. The `StepOrder` then names the step after the highest answer, which no rank has passed.
"""

import msgspec

from ..checkpoints import Resume
from ..config.knobs import Value


class StepQuestion(msgspec.Struct, frozen=True, omit_defaults=True):
    """Asks each rank for a `StepAnswer`. Until the question is withdrawn, a rank passes no further step.

    number: Increases with each question of the job.
    directory: If set, the ranks keep training, and only check and prepare this directory as the new `save`.
    needed_bytes: The size of the last checkpoint; 0 if unknown.
    is_own: The job has used `directory` before, so it need not be free of checkpoints.
    verifies: If set, the ranks keep training, and only verify this checkpoint. Its `directory` is always named.
    after_step: If set, the ranks keep training, and answer once they have finished a later step.
    is_frameworks: The framework has written the checkpoint to verify, and finds it by the step alone.
    """

    number: int
    directory: str = ""
    needed_bytes: int = 0
    is_own: bool = False
    verifies: Resume | None = None
    after_step: int | None = None
    is_frameworks: bool = False

    @property
    def holds_ranks(self) -> bool:
        return not self.directory and self.verifies is None and self.after_step is None


class StepAnswer(msgspec.Struct, frozen=True, tag="step_answer", omit_defaults=True):
    """A rank's reply to the question `number`.

    step: The highest step for which the trainer has called `due`, `must_save` or `save` in this round, or -1.
    ignores_due: The trainer has finished steps without asking whether a checkpoint is due.
    objection: Why the question's directory or checkpoint cannot be used.
    real_path: From rank 0, that directory without symbolic links.
    """

    number: int
    step: int = -1
    ignores_due: bool = False
    objection: str = ""
    real_path: str = ""


class StepOrder(msgspec.Struct, frozen=True, omit_defaults=True):
    """What all ranks do at the first step from `step` on.

    number: That of the question which has determined the step.
    saves: Save a checkpoint of that step to the durable tier.
    values: The new values of settings in `AT_ONE_STEP`.
    keeps: If the framework writes that checkpoint, mark it as exempt from retention.
    """

    number: int
    step: int
    saves: bool = False
    values: dict[str, Value] = {}
    keeps: bool = False


class RollbackOrder(msgspec.Struct, frozen=True, omit_defaults=True):
    """What `perdure rollback` needs of a framework that writes and chooses the durable checkpoints itself.

    spared: The steps that its retention must leave, because a rollback may go back to them.
    base: The step to resume from instead of its newest, until its directory records that rollback.
    is_final: The rollback to `base` can no longer be undone, so the directory may record it.
    """

    spared: tuple[int, ...] = ()
    base: int | None = None
    is_final: bool = False


NO_ROLLBACK = RollbackOrder()


class SpeedReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """The records for the logger of Megatron Bridge's straggler detection, which is in rank 0's process.

    number: Increases with each report of the round.
    warnings: Name the stragglers.
    tables: List the slowest and the fastest ranks.
    summaries: Give the minimum, the median and the maximum of all scores.
    """

    number: int
    warnings: tuple[str, ...] = ()
    tables: tuple[str, ...] = ()
    summaries: tuple[str, ...] = ()


class RankOrders(msgspec.Struct, frozen=True, tag="rank_orders", omit_defaults=True):
    """The state that operators' requests require of all ranks of `round`. It replaces the previous one.

    values: The settings that operators have changed. A rank takes those in `AT_ONE_STEP` only from an order.
    order: The round's latest order. A rank has received it before it answers the next question.
    speeds: The round's latest report of speeds, which no operator has requested. Only rank 0's agent gets it.
    accepts_resume: The round trains on, although a rank has adverse evidence on its resume.
    """

    round: int
    values: dict[str, Value] = {}
    question: StepQuestion | None = None
    order: StepOrder | None = None
    speeds: SpeedReport | None = None
    accepts_resume: bool = False
    rollback: RollbackOrder = NO_ROLLBACK
