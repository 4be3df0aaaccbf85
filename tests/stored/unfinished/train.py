"""Fails at step 7 in the first rounds, as many as its argument gives, and then waits in that step to be killed."""

import sys
import time

import perdure


@perdure.resilient
def train(round):
    for step in range(1, 8):
        round.ping(step)
    if round.index < int(sys.argv[1]) and round.rank == 0:
        raise OSError(f"failure {round.index}")
    print("waiting", flush=True)
    time.sleep(60)


train()
