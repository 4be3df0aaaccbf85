"""Makes an interpreter that is yet to start run one of perdure's `sitecustomize` modules."""

import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

STARTUP = Path(__file__).resolve().parents[2] / "worker_runtime" / "startup"
"""The directory with the `sitecustomize` module that runs in every rank."""
WRAPPED_STARTUP = STARTUP / "wrapped"
"""The directory with the `sitecustomize` module for a script that another program starts."""
SCRIPT_BYTES = 1 << 16
"""How much of a shell script is searched for a test of PYTHONPATH."""
_TESTS_PYTHONPATH = re.compile(rb'\$\{PYTHONPATH:?[-=+][^}]|-[znv] +"?\$?\{?PYTHONPATH')


def with_sitecustomize(environ: Mapping[str, str], directory: Path = STARTUP) -> dict[str, str]:
    """Return `environ` with our `sitecustomize` on PYTHONPATH. It restores PYTHONPATH before the script runs."""
    before = environ.get("PYTHONPATH")
    path = str(directory) if not before else f"{directory}{os.pathsep}{before}"
    kept = {} if before is None else {"PERDURE_PYTHONPATH": before}
    return {**environ, "PYTHONPATH": path, **kept}


def needs_unset_pythonpath(command: Sequence[str], environ: Mapping[str, str]) -> bool:
    """Whether a shell command or its script depends on PYTHONPATH being unset, as `${PYTHONPATH:-src}` does."""
    if environ.get("PYTHONPATH"):
        return False
    texts = [os.fsencode(word) for word in command]
    for path in filter(os.path.isfile, command[:3]):
        with suppress(OSError), open(path, "rb") as file:
            texts.append(file.read(SCRIPT_BYTES))
    return any(map(_TESTS_PYTHONPATH.search, texts))
