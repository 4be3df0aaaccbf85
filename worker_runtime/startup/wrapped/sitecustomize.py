"""Starts the observer in an unmodified script that a shell, another wrapper or a console script runs.

Any interpreter below the command runs this module, so it uses no recent syntax. It removes its directory from the paths
again, and runs the `sitecustomize` that it shadowed.
"""

import os
import sys

_HERE = os.path.dirname(os.path.abspath(__file__))


def _run_shadowed_sitecustomize():
    entries = os.environ.pop("PYTHONPATH", "").split(os.pathsep)
    # If PYTHONPATH was unset, a shell's `src:$PYTHONPATH` would have had an empty entry: the working directory.
    is_empty_entry = not os.environ.pop("PERDURE_PYTHONPATH", "") and set(entries) != {_HERE}
    sys.path[:] = [os.getcwd() if each == _HERE else each for each in sys.path if is_empty_entry or each != _HERE]
    others = ["" if each == _HERE else each for each in entries if is_empty_entry or each != _HERE]
    if others:
        os.environ["PYTHONPATH"] = os.pathsep.join(others)
    ours = sys.modules.pop("sitecustomize")
    try:
        __import__("sitecustomize")
    except ImportError as error:
        if getattr(error, "name", "sitecustomize") != "sitecustomize":
            raise
    finally:
        sys.modules.setdefault("sitecustomize", ours)


def _observe():
    path = os.path.join(os.path.dirname(_HERE), "observing.py")
    with open(path, "rb") as file:
        exec(compile(file.read(), path, "exec"), {"__name__": "perdure.startup"})


if __name__ == "sitecustomize":
    _run_shadowed_sitecustomize()
    if sys.hexversion >= 0x030B0000:
        _observe()
