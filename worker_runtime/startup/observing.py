"""Starts the observer of an unmodified script (`rank/observer/`) once there is something to observe.

That is when the script has imported torch, or at once in a restarted process, whose checkpoints need the guard. Until
then the script sees no module of perdure. Both `sitecustomize` modules execute this file, under the name
`perdure.startup`.
"""

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType

OBSERVER = "perdure.worker_runtime.rank.observer.process"


def _start() -> None:
    try:
        __import__(OBSERVER)
    except Exception:
        return  # the interpreter lacks perdure, or one of the script's files hides a module that perdure needs
    sys.modules[OBSERVER].start()


class TorchWatch:
    """The meta path finder that starts the observer at the end of `import torch`."""

    def find_spec(
        self, fullname: str, path: "Sequence[str] | None", target: "ModuleType | None" = None
    ) -> "ModuleSpec | None":
        if fullname != "torch":
            return None
        after = sys.meta_path[sys.meta_path.index(self) + 1 :]
        found = (finder.find_spec(fullname, path, target) for finder in after if hasattr(finder, "find_spec"))
        spec = next((spec for spec in found if spec is not None), None)
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def exec_module(module: "ModuleType") -> None:
                execute(module)
                if module.__name__ == "torch":
                    _start()

            spec.loader.exec_module = exec_module
        return spec


if __name__ == "perdure.startup" and (_spans := os.environ.get("PERDURE_OBSERVED")):
    if _spans != "[]" or "torch" in sys.modules:
        _start()
    else:
        sys.meta_path.insert(0, TorchWatch())
