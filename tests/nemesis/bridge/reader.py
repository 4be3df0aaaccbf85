"""Reads Bridge's checkpoints with torch alone, and prints a JSON object with the model's bits or the error of each.

python reader.py NUMBER=DIRECTORY ...
"""

import json
import sys
from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp
import yaml

from tests.nemesis.workload import bits_of


def read_model(checkpoint):
    """Check that the checkpoint has all its parts, and return the model's tensors."""
    json.loads((checkpoint / "metadata.json").read_text())
    assert "model" in yaml.load((checkpoint / "run_config.yaml").read_text(), yaml.CSafeLoader)
    torch.load(checkpoint / "train_state.pt")
    reader = dcp.FileSystemReader(checkpoint)
    metadata = reader.read_metadata()
    for place in metadata.storage_data.values():
        size = (checkpoint / place.relative_path).stat().st_size
        assert size >= place.offset + place.length, f"{place.relative_path} is truncated"
    model = {
        name: torch.empty(entry.size, dtype=entry.properties.dtype)
        for name, entry in metadata.state_dict_metadata.items()
        if isinstance(entry, dcp.TensorStorageMetadata) and "optimizer" not in name.split(".")
    }
    assert model, "there are no weights"
    dcp.load(model, storage_reader=reader, no_dist=True)
    return [model[name].float() for name in sorted(model)]


def main():
    found = {}
    for argument in sys.argv[1:]:
        number, _, directory = argument.partition("=")
        try:
            found[number] = bits_of(read_model(Path(directory)))
        except (Exception, dcp.CheckpointException) as error:
            found[number] = f"{type(error).__name__}: {error}"
    print(json.dumps(found))


if __name__ == "__main__":
    main()
