"""For `perdure doctor`: applies perdure's patches to the installed torch in a child process, and reports what fails."""

import json
import subprocess
import sys
from collections.abc import Iterator, Mapping
from importlib import import_module

from ...protocol.host.notes import described
from ...protocol.patching.declared import REQUIRED
from ...protocol.patching.internals import Internals, source_of

MEGATRON_ADAPTERS = {
    "megatron.bridge.training": "perdure.integrations.megatron.bridge.pretrain",
    "megatron.training": "perdure.integrations.megatron.lm.pretrain",
}

LIMIT_S = 120.0
"""How long the child may take. It imports torch, perhaps from a busy file server."""


def torch_problems(environ: Mapping[str, str]) -> list[str]:
    """Return the warnings that a rank would log about the installed versions of Python, torch and the frameworks."""
    command = [sys.executable, "-P", "-c", f"from {__name__} import check; check()"]
    try:
        child = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=LIMIT_S, check=False)
    except subprocess.TimeoutExpired:
        return [f"perdure's patches of torch were not checked: importing torch took more than {LIMIT_S:g} s"]
    if child.returncode != 0:
        last = child.stderr.strip().rpartition("\n")[2] or f"exit code {child.returncode}"
        return [f"perdure's patches of torch were not checked: {last}"]
    return json.loads(child.stdout.splitlines()[-1])


def check() -> None:
    """Apply perdure's patches to torch, and print the problems as one line of JSON. Runs in a child process."""
    from ...worker_runtime.collectives.compatibility import Compatibility, watched
    from ...worker_runtime.collectives.hooks import DDP, HELPER, STORE, TorchHooks
    from ...worker_runtime.collectives.waits import Waits
    from ...worker_runtime.rank.reuse.graphs import CapturedGraphs
    from ...worker_runtime.shared.beat_page import BeatPage

    problems: list[str] = []
    compatibility = Compatibility(problems.append)
    compatibility.check_python()
    makers = {**Waits(BeatPage.create()).makers, **CapturedGraphs().makers}
    import_module("torch")
    for module in sorted({module for module, _ in (HELPER, STORE, DDP, *makers)}):
        try:
            import_module(module)
        except ImportError as error:
            problems.append(f"cannot patch {module}: {error}")
    hooks = TorchHooks(makers=makers, compatibility=compatibility)
    hooks.install()
    hooks.remove()
    for internals in (*watched(sys.modules["torch"]), *REQUIRED):
        problems += (internals.describe(each) for each in map(internals.missing_in_source, internals.names) if each)
    problems += _megatron_problems()
    print(f"\n{json.dumps(list(dict.fromkeys(problems)))}")


def _is_installed(framework: str) -> bool:
    """The unified Megatron-LM has a `megatron.bridge` without training, which may hide that of an installed Bridge."""
    source = source_of(framework)
    package = source_of(".".join(framework.split(".")[:2]))
    return source is not None and package is not None and source.is_relative_to(package.parent)


def _megatron_declarations() -> list[Internals]:
    """Return the declarations in the loaded parts of the adapters, except those for a framework that is absent."""
    absent = tuple(name for name in MEGATRON_ADAPTERS if not _is_installed(name))
    parts = [part for name, part in list(sys.modules.items()) if name.startswith("perdure.integrations.megatron.")]
    found = [each for part in parts for each in vars(part).values() if isinstance(each, Internals)]
    return [each for each in found if not any(module.startswith(absent) for module in each.names)]


def _megatron_problems() -> Iterator[str]:
    for framework, adapter in MEGATRON_ADAPTERS.items():
        if not _is_installed(framework):
            continue
        try:
            import_module(adapter)
            yield from (each.describe(missing) for each in _megatron_declarations() if (missing := each.missing()))
        except Exception as error:  # Megatron's import fails in many ways on a node without GPUs
            yield f"perdure's patches of {framework} were not checked: {described(error)}"
