"""Wrote the samples b299275b and history-1: a hang, a kill that a hot spare replaces, and a controller failover."""

import json
import os
import signal
import time

import perdure


@perdure.resilient
def train(round):
    for step in range(1 + 10 * round.index, 41):
        time.sleep(0.05)
        round.ping(step)
        if (round.index, round.rank, step) == (0, 1, 12):
            time.sleep(60)
        if (round.index, round.rank, step) == (1, 0, 23):
            os.kill(os.getpid(), signal.SIGKILL)
        if (round.index, round.rank, step) == (2, 0, 30):
            with open("run/endpoint.json") as file:
                os.kill(json.load(file)["process"][1], signal.SIGKILL)
            with round.pause(max=30):
                time.sleep(4)
        if (round.index, round.rank, step) == (0, 0, 13):
            with round.pause(max=30):
                time.sleep(20)


train()
