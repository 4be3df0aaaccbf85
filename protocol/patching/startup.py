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
SCRIPTS_READ = 32
"""How many of the shell scripts that call each other are searched."""
_CALLED_SCRIPT = re.compile(rb"""(?<![^\s;&])(?:source|\.) +["']?([\w./~${}-]+)|([\w./~${}-]{1,255}\.(?:ba)?sh)\b""")
_TESTS_PYTHONPATH = re.compile(rb'\$\{PYTHONPATH:?[-=+][^}]|-[znv] +"?\$?\{?PYTHONPATH')


def with_sitecustomize(environ: Mapping[str, str], directory: Path = STARTUP) -> dict[str, str]:
    """Return `environ` with our `sitecustomize` on PYTHONPATH. It restores PYTHONPATH before the script runs."""
    before = environ.get("PYTHONPATH")
    path = str(directory) if not before else f"{directory}{os.pathsep}{before}"
    kept = {} if before is None else {"PERDURE_PYTHONPATH": before}
    return {**environ, "PYTHONPATH": path, **kept}


def needs_unset_pythonpath(command: Sequence[str], environ: Mapping[str, str]) -> bool:
    """Whether a shell command or its scripts depend on PYTHONPATH being unset, as `${PYTHONPATH:-src}` does."""
    if environ.get("PYTHONPATH"):
        return False
    texts = [os.fsencode(word) for word in command]
    paths = [*command[:3], *_scripts_in(b" ".join(texts), ".")]
    seen: set[str] = set()
    while paths and len(seen) < SCRIPTS_READ:
        path = paths.pop(0)
        if path in seen or not os.path.isfile(path):
            continue
        seen.add(path)
        with suppress(OSError), open(path, "rb") as file:
            texts.append(file.read(SCRIPT_BYTES))
            paths += _scripts_in(texts[-1], os.path.dirname(path))
    return any(map(_TESTS_PYTHONPATH.search, texts))


def _scripts_in(text: bytes, directory: str) -> list[str]:
    """Return the probable paths of the scripts that a shell script in `directory` sources or calls."""
    names = [os.fsdecode(sourced or called) for sourced, called in _CALLED_SCRIPT.findall(text)]
    # The beginning of a path is often computed, as in `$(dirname "$0")/env.sh`.
    beside = [os.path.join(directory, re.sub(r"^(\$[^/]*)?/", "", name)) for name in names]
    return [*(os.path.expanduser(os.path.expandvars(name)) for name in names), *beside]
