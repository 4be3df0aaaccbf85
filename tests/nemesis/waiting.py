"""The one way in which a run waits for the job."""

import time

DEADLINE_S = 180.0
"""Far longer than any recovery, which takes at most a few of the job's timeouts."""
DEFAULTS_DEADLINE_S = 720.0
"""Takes the place of DEADLINE_S in the run of a job with the default timeouts, of which several are 600 s."""
BRIDGE_DEADLINE_S = 360.0
"""The same for Bridge, whose rounds start slowly. A save that waits for its timeout of 420 s must still exceed it."""


class Stuck(Exception):
    """A deadline has passed. The message names what was awaited."""


def wait_until(condition, what, *, poll_s=0.05):
    end = time.monotonic() + DEADLINE_S
    while not condition():
        if time.monotonic() > end:
            raise Stuck(what)
        time.sleep(poll_s)
