"""The table of the *optional parts*, without which a training has the same result, and the report of a failed one.

`switches.py` catches their errors. `controller/core/policies/retries/optional_parts.py` keeps them off for the attempt.
"""

import traceback
from enum import StrEnum
from typing import NamedTuple

import msgspec

from ..faults import DETAIL_LIMIT
from ..host.notes import described
from ..host.text import clean, clip, shortened
from ..host.tracebacks import format_without_source

ERROR_LIMIT = 300


class OptionalPart(StrEnum):
    """The values appear in the JSON log."""

    RESCUES = "rescues"
    STORE_VOTES = "store_votes"
    STANDBYS = "standby_checkpoints"
    PRECAUTIONS = "precautions"
    STATE_SEARCH = "state_search"
    COMPILED_CODE = "compiled_code"
    RESUME_CHECK = "resume_check"
    STRAGGLER_TIMING = "straggler_timing"
    RESTART_TIMING = "restart_timing"
    RISK_REPORT = "risk_report"
    FORK_SERVER = "fork_server"
    WARM_UP = "warm_up_stages"
    KEPT_PLAN = "kept_plan"
    SAMPLE_ORDER = "sample_order"


class PartFacts(NamedTuple):
    """One row of `PARTS`.

    name: The part's name in messages.
    consequence: What is at risk without it.
    dependents: The parts that cannot work without it.
    """

    name: str
    consequence: str
    dependents: tuple[OptionalPart, ...] = ()


PARTS = {
    OptionalPart.RESCUES: PartFacts(
        "rescues",
        "a fault loses the steps since the last standby or periodic checkpoint",
        dependents=(OptionalPart.PRECAUTIONS,),  # the ranks agree on them in the vote before each update
    ),
    OptionalPart.STORE_VOTES: PartFacts(
        "the vote through the store",
        "all ranks must run the same steps, and without DDP or FSDP across all ranks, a fault loses the steps since "
        "the last periodic checkpoint",
    ),
    OptionalPart.STANDBYS: PartFacts(
        "standby checkpoints",
        "a fault that no rescue covers loses the steps since the last periodic checkpoint",
    ),
    OptionalPart.PRECAUTIONS: PartFacts(
        "checkpoints before evaluations",
        "a fault in an evaluation loses the steps since the last standby or periodic checkpoint",
    ),
    OptionalPart.STATE_SEARCH: PartFacts(
        "the search for changed or forgotten state",
        "new checkpoints lack what training changes outside the state dicts, so a resume may not be exact",
    ),
    OptionalPart.COMPILED_CODE: PartFacts(
        "the copying of compiled code",
        "a restart takes longer if a rank moves to another node, because it compiles again",
    ),
    OptionalPart.RESUME_CHECK: PartFacts(
        "the check of resumes",
        "resumes are unverified, and a loss that is not finite goes unnoticed",
    ),
    OptionalPart.STRAGGLER_TIMING: PartFacts(
        "straggler timing",
        "slow ranks and stalls go unnoticed",
    ),
    OptionalPart.RESTART_TIMING: PartFacts(
        "restart timing",
        "`perdure inspect` shows fewer parts of each restart, and no slowest rank",
    ),
    OptionalPart.RISK_REPORT: PartFacts(
        "the risk report",
        "AT_RISK and `perdure status` no longer state what a fault would cost",
    ),
    OptionalPart.FORK_SERVER: PartFacts(
        "the fork server",
        "a restart takes longer, because the new processes of that node import their libraries again",
    ),
    OptionalPart.WARM_UP: PartFacts(
        "the warm-up of the stages",
        "a restart takes longer, because the pipeline's stages compile one after another",
    ),
    OptionalPart.KEPT_PLAN: PartFacts(
        "the kept plan of checkpoints",
        "each checkpoint stalls the training for longer, because it builds Megatron's whole state dict",
    ),
    OptionalPart.SAMPLE_ORDER: PartFacts(
        "the comparison of the samples' order",
        "a longer training or a larger batch may repeat samples without a warning",
    ),
}


class PartFailure(msgspec.Struct, frozen=True, tag="part_failure", omit_defaults=True):
    """An unforeseen error in an optional part.

    where: The process, as in `rank 3`.
    error: The error in one line.
    detail: Its traceback.
    """

    part: OptionalPart
    where: str
    error: str
    detail: str = ""

    @staticmethod
    def of(part: OptionalPart, where: str, error: BaseException, *, reads_source: bool = True) -> "PartFailure":
        """reads_source: show the lines of code in the traceback. An event loop must not wait for those files."""
        first_line = clean(described(error)).partition("\n")[0]
        if reads_source:
            detail = clean("".join(traceback.format_exception(error)))
        else:
            detail = clean(format_without_source(error))
        return PartFailure(part, where, shortened(first_line, ERROR_LIMIT), clip(detail, DETAIL_LIMIT))
