"""Makes a framework's own checkpoints appear atomically, and finds the latest one that this job wrote.

The framework writes under a hidden name, which neither it nor a script's search takes for a checkpoint. The result is
renamed once all ranks have written their files.
"""

import json
import os
import shutil
from contextlib import suppress
from pathlib import Path

PARTIAL = ".perdure-partial"
LATEST = ".perdure-latest.json"


def hidden_name(path: Path) -> Path:
    return path.with_name(f".{path.name}{PARTIAL}")


def remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path, ignore_errors=True)
    else:
        path.unlink(missing_ok=True)


def publish(partial: Path, final: Path) -> None:
    """Rename a finished file or directory. Files of an existing directory `final` are kept unless they are replaced."""
    if not os.path.lexists(final) or (partial.is_file() and not final.is_dir()):
        partial.replace(final)
        return
    if partial.is_dir() and final.is_dir():  # a subclass of the trainer may have written to the final name
        for entry in final.iterdir():
            if entry.is_file() and not (partial / entry.name).exists():
                shutil.copy2(entry, partial)
    replaced = partial.with_name(f"{partial.name}-replaced")
    remove(replaced)
    final.rename(replaced)
    partial.rename(final)
    remove(replaced)


def publish_on_node(partial: Path, final: Path) -> None:
    """After rank 0's `publish`, rename what this node wrote to a disk of its own. On a shared disk nothing is left."""
    with suppress(FileNotFoundError):
        if not final.exists():
            partial.rename(final)
        for entry in partial.iterdir():
            entry.replace(final / entry.name)


def record_latest(directory: str, checkpoint: str) -> None:
    """Record that `checkpoint` is the newest complete one of this job."""
    record = {"format": 1, "job": os.environ["TORCHELASTIC_RUN_ID"], "checkpoint": os.path.abspath(checkpoint)}
    os.makedirs(directory, exist_ok=True)
    partial = Path(directory, LATEST + PARTIAL)
    partial.write_text(json.dumps(record))
    partial.replace(Path(directory, LATEST))


def recorded_latest(directory: str) -> str | None:
    """Return the checkpoint from `record_latest`. Another job's does not count: the script may want to start over."""
    try:
        record = json.loads(Path(directory, LATEST).read_text())
    except FileNotFoundError:
        return None
    return record["checkpoint"] if record["job"] == os.environ["TORCHELASTIC_RUN_ID"] else None
