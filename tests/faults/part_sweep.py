"""Raises errors at random places of the optional parts, one in each job; see part_errors.py."""

import json
import os
import random
from collections import Counter

from perdure.protocol.optional.parts import PARTS

from .part_errors import PART_OF

RANKS = 2


def _plans(reference):
    """Yield the part and the plan of each error. The parts take turns, and rescues, the largest, have two."""
    chance = random.Random(os.environ.get("PART_SEED", "0"))
    visits = [Counter((reference.folder / f"places-{rank}").read_text().split()) for rank in range(RANKS)]
    unused = sorted(visits[0] | visits[1])
    chance.shuffle(unused)
    if "PART_PLACES_AT" in os.environ:
        unused = [place for place in unused if place.endswith(tuple(os.environ["PART_PLACES_AT"].split()))]
    while unused:
        for part in (*dict.fromkeys(PART_OF.values()), "rescues"):
            place = next((place for place in unused if PART_OF[place.partition(":")[0]] == part), None)
            if place is None:
                continue
            unused.remove(place)
            rank = chance.choice([rank for rank in range(RANKS) if place in visits[rank]])
            ranks = chance.choice([[rank], list(range(RANKS))])
            yield part, {"place": place, "ranks": ranks, "visit": chance.randint(1, visits[rank][place])}


def check_switched_off(job, part):
    """Assert that a completed job has named `part` and blamed nothing. Return its number of restarts."""
    assert [line["part"] for line in job.log("switched_off")] == [part], job.output()
    assert job.output().count("SWITCHED_OFF") == 1
    assert PARTS[part].name in job.log("ended")[-1]["text"]
    recoveries = job.log("recovered")
    assert [(line["kind"], line["faults"]) for line in recoveries] in ([], [("optional_part", 0)]), job.output()
    assert not any(job.log(event) for event in ("struck", "suspect"))
    return len(recoveries)


def sweep(start, result_of, places):
    """Run an undisturbed job, and then jobs with an error until `places` of them have reached it.

    start: starts a job of two ranks, given a new number and its further environment.
    result_of: returns a completed job's weights.
    """
    reference = start(0, {})
    assert reference.wait_end(240) == 0, reference.output()
    assert not reference.log("switched_off")
    assert len(result_of(reference)) == RANKS
    left = int(os.environ.get("PART_PLACES", places))
    failures = []
    for number, (part, plan) in enumerate(_plans(reference), 1):
        job = start(number, {"PART_ERROR": json.dumps(plan)})
        try:
            assert job.wait_end(240) == 0, job.reason()
            assert result_of(job) == result_of(reference)
            if not any(job.folder.glob("struck-*")):
                continue  # measured times decide whether a job reaches some places
            print(plan, "restarts:", check_switched_off(job, part))
        except AssertionError as error:
            job.kill_everything()
            failures.append(f"{plan} in {job.folder}: {error}")
            print("FAILED", failures[-1][:400])
        left -= 1
        if not left:
            break
    assert not failures, "\n".join(failures)
