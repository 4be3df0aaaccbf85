"""Keeps the code of a script that a shell, another wrapper or a console script runs, and observes an unmodified one.

After a call of `os.exec*` under `--framework`, it attaches the adapter instead (`integrations/attach/execs.py`).

Any interpreter below the command runs this module, so it uses no recent syntax. It removes its directory from the paths
again, and runs the `sitecustomize` that it shadowed.
"""

import os
import sys

_HERE = os.path.dirname(os.path.abspath(__file__))


def _restore_paths():
    entries = os.environ.pop("PYTHONPATH", "").split(os.pathsep)
    # If PYTHONPATH was unset, a shell's `src:$PYTHONPATH` would have had an empty entry: the working directory.
    is_empty_entry = not os.environ.pop("PERDURE_PYTHONPATH", "") and set(entries) != {_HERE}
    sys.path[:] = [os.getcwd() if each == _HERE else each for each in sys.path if is_empty_entry or each != _HERE]
    others = ["" if each == _HERE else each for each in entries if is_empty_entry or each != _HERE]
    if others:
        os.environ["PYTHONPATH"] = os.pathsep.join(others)


def _attach_framework():
    framework, pid = os.environ["PERDURE_HANDOVER"].split(":")[:2]
    name = "perdure.integrations.attach.execs"
    try:
        __import__(name)
    except Exception as error:
        del os.environ["PERDURE_HANDOVER"]
        if pid != str(os.getpid()):  # a shell's tool may use any interpreter
            return
        text = "perdure: --framework " + framework + " cannot follow os.exec to " + sys.executable
        sys.stderr.write(text + ", which cannot import perdure (" + str(error) + "): install perdure there\n")
        return
    sys.modules[name].arrive()


def _run_shadowed_sitecustomize():
    ours = sys.modules.pop("sitecustomize")
    try:
        __import__("sitecustomize")
    except ImportError as error:
        if getattr(error, "name", "sitecustomize") != "sitecustomize":
            raise
    finally:
        sys.modules.setdefault("sitecustomize", ours)


def _keep_and_observe():
    for name in ("begin_keeping.py", "observing.py"):
        path = os.path.join(os.path.dirname(_HERE), name)
        with open(path, "rb") as file:
            exec(compile(file.read(), path, "exec"), {"__name__": "perdure.startup", "__file__": path})


if __name__ == "sitecustomize":
    _restore_paths()
    if "PERDURE_HANDOVER" in os.environ:
        _attach_framework()
    _run_shadowed_sitecustomize()
    if sys.hexversion >= 0x030B0000:
        _keep_and_observe()
