"""Reads checkpoints, which verifies them, and prints a JSON object with rank 0's bits or the error of each step.

python reader.py SHARDS STEP=LOCATION ...
"""

import json
import sys

from perdure.checkpoint_io import read_back
from tests.nemesis.workload import bits_of


def read_bits(location, shards):
    """shards: the number of ranks among which the parameters are divided."""
    try:
        model = read_back(location)["model"]
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    weight_and_bias = [model[name] for name in sorted(model, reverse=True)]
    return bits_of(tensor.chunk(shards)[0] for tensor in weight_and_bias)


def main():
    shards, *checkpoints = sys.argv[1:]
    found = {}
    for checkpoint in checkpoints:
        step, _, location = checkpoint.partition("=")
        found[step] = read_bits(location, int(shards))
    print(json.dumps(found))


if __name__ == "__main__":
    main()
