"""Notices that perdure runs a script with another Python than the one that the user's shell would.

The NeMo image's `pip` belongs to the system's Python, whereas its `python` is a virtual environment with Megatron.
That is harmless until an import fails, so the advice is shown only then.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from .invocations import WRAPPERS

PROBE_S = 120.0
"""The time in which another Python must start. A wrapper may have to set up a container or an environment first."""
_PROBE = "import importlib.util, sys; sys.exit(importlib.util.find_spec('perdure') is None)"


def has_perdure(wrapper: Sequence[str], interpreter: Sequence[str], environ: Mapping[str, str]) -> bool:
    """Return whether a command's Python can import perdure. Only one that may differ from this Python is started."""
    # A profiler would write its report twice, and the arguments of `numactl` may have a macro.
    name = os.path.basename(wrapper[0]) if wrapper else ""
    if name in ("nsys", "ncu", *WRAPPERS) and name != "uv":
        wrapper = []
    python = shutil.which(interpreter[0], path=environ.get("PATH"))
    if not wrapper and python is not None and _environment_of(python) == _environment_of(sys.executable):
        return True
    probe = [*wrapper, *interpreter, "-c", _PROBE]
    try:
        ended = subprocess.run(
            probe, env=environ, stdin=subprocess.DEVNULL, capture_output=True, timeout=PROBE_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired):
        return False
    return ended.returncode == 0


def advice_for_failed_import(command: Sequence[str], environ: Mapping[str, str]) -> str:
    """Return the advice for the ranks' `command`, or an empty string if it runs in the active environment."""
    active = _active_python(environ)
    if command[0] != sys.executable or active is None:
        return ""
    with suppress(OSError), open(active, "rb") as file:
        is_wrapper = file.read(2) == b"#!"  # such as pyenv's, which may start any Python
        if not is_wrapper and _environment_of(active) != _environment_of(sys.executable):
            return (
                f"perdure runs with {sys.executable}, but the active environment has {active}: "
                f"install perdure with `{active} -m pip install`, and start it with `{active} -m perdure`"
            )
    return ""


def _active_python(environ: Mapping[str, str]) -> str | None:
    """Return the active environment's Python. conda comes last, because many shells always have its base active."""
    directories = [environ.get("PATH", "")]
    if venv := environ.get("VIRTUAL_ENV"):
        directories.insert(0, f"{venv}/bin")
    if conda := environ.get("CONDA_PREFIX"):
        directories.append(f"{conda}/bin")
    return shutil.which("python", path=os.pathsep.join(directories))


def _environment_of(python: str) -> Path:
    """Return the root of the interpreter's virtual environment, or else its binary."""
    root = Path(python).parent.resolve().parent
    return root if (root / "pyvenv.cfg").exists() else Path(python).resolve()
