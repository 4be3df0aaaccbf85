"""Commits a checkpoint once all shards are durable, in place of controller and daemon; see `checkpoint_ours.py`.

Each rank writes one JSON line per shard to a pipe. After the commit, this process creates a file named after the step
that contains the checkpoint's digest. The local tier has no commit, so there the file appears after the last shard.
"""

import argparse
import json
import os
import time
from pathlib import Path

from perdure.checkpoint_io.directory.commit import commit
from perdure.checkpoint_io.format.sidecar import checkpoint_digest
from perdure.protocol.checkpoints import CommitOrder, SaveId


def announce(folder: Path, step: int, digest: bytes) -> None:
    temporary = folder / f"{step}.new"
    temporary.write_text(digest.hex())
    os.rename(temporary, folder / str(step))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pipe", type=Path, required=True)
    parser.add_argument("--folder", type=Path, help="checkpoint directory; without it, nothing is committed")
    parser.add_argument("--published", type=Path, required=True, help="directory for the completion files")
    parser.add_argument("--world-size", type=int, required=True)
    parser.add_argument("--attempt-id", type=int, required=True)
    parser.add_argument("--round", type=int, required=True)
    options = parser.parse_args()
    digests: dict[int, dict[int, bytes]] = {}
    with os.fdopen(os.open(options.pipe, os.O_RDWR), "rb", buffering=0) as pipe:
        while line := pipe.readline():
            report = json.loads(line)
            shards = digests.setdefault(report["step"], {})
            shards[report["rank"]] = bytes.fromhex(report["digest"])
            if len(shards) < options.world_size:
                continue
            digest = checkpoint_digest(shards[rank] for rank in range(options.world_size))
            save = SaveId(report["step"], options.attempt_id, options.round)
            if options.folder is not None:
                commit(options.folder, CommitOrder(save, options.world_size, digest), created=time.time())
            announce(options.published, save.step, digest)


if __name__ == "__main__":
    main()
