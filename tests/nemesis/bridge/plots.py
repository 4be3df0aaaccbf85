"""Prints a JSON list of the steps whose loss TensorBoard's own reader finds in the directory that is the argument."""

import json
import sys
from pathlib import Path

from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader


def main():
    steps = set()
    for path in Path(sys.argv[1]).glob("events.out.tfevents.*"):
        for event in LegacyEventFileLoader(str(path)).Load():  # it stops at the first damaged record
            if any(value.tag == "lm loss" for value in event.summary.value):
                steps.add(event.step)
    print(json.dumps(sorted(steps)))


if __name__ == "__main__":
    main()
