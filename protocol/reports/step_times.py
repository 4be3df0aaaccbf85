"""Where the time of a rank went since its round began: what the search for slow ranks is made of."""

import msgspec


class StepTimes(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Where the time of the rank in slot `index` went in `round`, until it pinged `step`, its last one so far.

    All are totals in microseconds, so the newest says all that those before it said.

    at: when that was, by the clock of the rank's host: only differences mean something.
    waited: for other ranks, in collectives. The rest of the time the others may have waited for this one.
    loading: for its data loader.
    collecting: garbage.
    sections: time in the sections of each name, without `waited`, by the name's place in `rank_section_timeouts`; those
        at the end that are 0 are left out.
    stage: of its pipeline, from 1 on; 0 if there is none. Only ranks of one stage have the same work.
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
