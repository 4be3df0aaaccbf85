"""Compares paths as the operating system resolves them.

`os.path.abspath` removes `NAME/..` from the text. If `NAME` is a symbolic link, the result is another directory than
the one that `open` finds. A shell's `$PWD/../checkpoints` is such a path.
"""

import os


def is_same_directory(one: object, other: object) -> bool:
    """Return whether two paths name the same directory, which need not exist. None names no directory."""
    return bool(one and other) and os.path.realpath(str(one)) == os.path.realpath(str(other))


def absolute_path(path: object) -> str:
    """Return a path to the same place that does not depend on the working directory.

    It keeps its symbolic links unless a `..` follows one, because another node or container may have only the link.
    """
    shortened = os.path.abspath(str(path))
    if ".." not in str(path) or is_same_directory(shortened, path):
        return shortened
    return os.path.realpath(str(path))
