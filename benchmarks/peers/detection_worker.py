"""Worker for `detection.py`: in each round, rank 1 hangs once for the peer and once for perdure.

Both systems monitor the rank throughout. The hang for the peer happens in a section whose perdure timeout is an hour,
and ends by itself. The hang for perdure lasts until perdure ends the round. Rank 0 waits in a collective.
"""

import argparse
import ctypes
import time
from collections.abc import Callable
from contextlib import nullcontext
from functools import cache
from pathlib import Path

import torch
import torch.distributed as dist
from events import Events
from nvidia_resiliency_ext.fault_tolerance import RankMonitorClient

import perdure

LONG = "peer"
"""The section with a one-hour timeout."""
NONE = "none"
"""Marks a hang outside of any section."""
UNNOTICED_S = 3.0
"""Duration of the requested kind of hang. The rank then sleeps, so that it can be interrupted instead of killed."""


@cache
def monitor_client() -> RankMonitorClient:
    """Return the peer's monitor client, which stays connected across rounds."""
    client = RankMonitorClient()
    client.init_workload_monitoring()
    return client


def loop(seconds: float) -> None:
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        pass


def call_c(seconds: float, library: type[ctypes.CDLL] = ctypes.CDLL) -> None:
    end = time.monotonic() + seconds
    while (left := end - time.monotonic()) > 0:  # a signal ends the call early
        library(None).usleep(int(left * 1e6))


def call_c_with_gil(seconds: float) -> None:
    call_c(seconds, ctypes.PyDLL)


WAYS: dict[str, Callable[[float], None]] = {"loop": loop, "c": call_c, "gil": call_c_with_gil, "sleep": time.sleep}


def hang_for_peer(client: RankMonitorClient, section: str, way: str, seconds: float, events: Events) -> None:
    if section != NONE:
        client.start_section(section)
    else:  # the time outside of sections counts from the end of the last one
        client.start_section("step")
        client.end_section("step")
    events.emit("hang", side="peer", section=section, way=way)
    WAYS[way](seconds)
    if section != NONE:
        client.end_section(section)
    client.start_section(LONG)


def hang_for_perdure(round: perdure.Round, section: str, way: str, events: Events) -> None:
    with round.section(section) if section != NONE else nullcontext():
        round.ping(round.index)
        events.emit("hang", side="ours", section=section, way=way, round=round.index)
        WAYS[way](UNNOTICED_S)
        time.sleep(3600.0)


@perdure.resilient
def hangs(round: perdure.Round, options: argparse.Namespace, events: Events) -> None:
    if round.index == len(options.cases):
        return
    section, way = options.cases[round.index].split(":")
    with round.section(LONG):
        dist.init_process_group("gloo")
        for _ in range(100):
            dist.all_reduce(torch.ones(1))
        if round.rank == 0:
            dist.all_reduce(torch.ones(1))
            dist.all_reduce(torch.ones(1))  # which rank 1 never enters
            return
        client = monitor_client()
        if round.index:
            client.end_section(LONG)  # `end_all_sections` has no effect in version 0.7.0
        hang_for_peer(client, section, way, options.peer_seconds, events)
        dist.all_reduce(torch.ones(1))
    hang_for_perdure(round, section, way, events)


@cache
def end_of_work(seconds: float) -> float:
    return time.monotonic() + seconds


@perdure.resilient
def works(round: perdure.Round, options: argparse.Namespace, events: Events) -> None:
    """Run short steps for `--work` seconds, and emit an event for each step that really exceeds the timeout."""
    client, step = monitor_client(), 0
    if round.index:
        client.end_section("step")
    events.emit("works")
    while time.monotonic() < end_of_work(options.work):
        step += 1
        began = time.monotonic()
        with round.section("step"):
            client.start_section("step")
            loop(0.01)
            time.sleep(0.01)
            client.end_section("step")
        round.ping(round.index * 10_000_000 + step)
        if time.monotonic() - began > options.limit:
            events.emit("late", seconds=time.monotonic() - began)
    events.emit("worked", steps=step)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--events", type=Path, required=True)
    parser.add_argument("--cases", nargs="*", default=[], help="kind of hang for each round, as SECTION:WAY")
    parser.add_argument("--peer-seconds", type=float, default=0.0, help="duration of the hang for the peer")
    parser.add_argument("--work", type=float, default=0.0, help="train for this many seconds without hanging")
    parser.add_argument("--limit", type=float, default=0.0, help="section timeout in seconds")
    options = parser.parse_args()
    torch.set_num_threads(1)
    events = Events(options.events)
    (works if options.work else hangs)(options, events)


if __name__ == "__main__":
    main()
