"""Each rank's time breakdown since the start of its round: the input of straggler detection."""

import msgspec


class StepTimes(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The time breakdown of the rank in slot `index`, from the start of `round` to its latest ping, for `step`.

    All times are cumulative microseconds, so each report supersedes the earlier ones.

    at: The time of the ping on the rank's host clock; only differences are meaningful.
    waited: Time spent waiting for other ranks in collectives. In the remaining time, this rank may have delayed them.
    loading: Time spent waiting for the data loader.
    collecting: Time spent in garbage collection.
    sections: Time per section, excluding `waited`, in the order of `rank_section_timeouts`. Trailing zeros are omitted.
    stage: The pipeline stage, from 1, or 0 without a pipeline. Only ranks of the same stage do comparable work.
    irregular: Time beyond the usual, excluding `waited`, in exceptionally long steps. A later report may correct it.
    """

    index: int
    round: int
    step: int
    at: int
    waited: int = 0
    loading: int = 0
    collecting: int = 0
    sections: tuple[int, ...] = ()
    stage: int = 0
    irregular: int = 0
