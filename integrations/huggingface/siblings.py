"""Lets a subclass of `Trainer` find the files beside its checkpoint while it saves into a hidden directory.

ms-swift, for example, copies `args.json` from there into each checkpoint, and moves its predictions. The hidden
directory therefore gets a symbolic link to each entry of the output directory.
"""

from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path


@contextmanager
def linked_siblings(checkpoint: Path, output_dir: Path) -> Generator[None]:
    """Make the directory that contains the hidden `checkpoint` stand in for `output_dir`."""
    hidden = checkpoint.parent
    hidden.mkdir(parents=True, exist_ok=True)
    linked: set[Path] = set()
    with suppress(OSError):  # some file systems have no symbolic links
        for entry in output_dir.absolute().iterdir():
            if not entry.name.startswith((".perdure", "checkpoint-")):
                (hidden / entry.name).symlink_to(entry)
                linked.add(entry)
    yield
    moved = {entry for entry in linked if not (hidden / entry.name).is_symlink()}
    for entry in list(checkpoint.iterdir()):
        if entry.is_symlink() and (source := entry.readlink()) in moved:
            entry.unlink()
            source.rename(entry)
    for entry in list(hidden.iterdir()):
        if entry != checkpoint and not entry.is_symlink():
            with suppress(OSError):  # a directory of that name is not empty
                entry.replace(output_dir / entry.name)
