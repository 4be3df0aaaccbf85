"""Makes this checkout's `tests/` and `examples/` importable as `perdure.tests` and `perdure.examples`.

The trainers of tests and benchmarks import their shared code under these names, in processes that may have any
directory and any PYTHONPATH. The wheel has neither package. The setup scripts run this file with the Python of each
environment, and it copies itself into that environment.

It also keeps a checkout that is named `perdure` from hiding the editable install: a script beside that directory would
import it as an empty namespace package.
"""

import os
import sys
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import module_from_spec, spec_from_file_location

NAME = "_perdure_checkout"


class CheckoutFinder:
    """The `sys.meta_path` finder for these packages."""

    def __init__(self, root):
        self._root = root
        self._directories = {f"perdure.{name}": os.path.join(root, name) for name in ("examples", "tests")}

    def find_spec(self, name, path=None, target=None):
        if name == "perdure":
            found = PathFinder.find_spec(name)
            if found is not None and found.origin is None:
                return spec_from_file_location(name, os.path.join(self._root, "api", "__init__.py"))
        if name not in self._directories:
            return None
        spec = ModuleSpec(name, loader=None, is_package=True)
        spec.submodule_search_locations = [self._directories[name]]
        return spec


def add_finder(root):
    sys.meta_path.insert(0, CheckoutFinder(root))
    # With `--cold`, no template applies tests/steady.py. An ordinary import of it would import perdure too early.
    if "TESTS_STEADY" in os.environ:
        spec = spec_from_file_location("steady", os.path.join(root, "tests", "steady.py"))
        steady = module_from_spec(spec)
        spec.loader.exec_module(steady)
        sys.meta_path.insert(0, steady.SteadyFinder())


def install():
    # Imported here, because every process of the environment imports this module at its start.
    import shutil
    import sysconfig
    from pathlib import Path

    packages = Path(sysconfig.get_path("purelib"))
    root = str(Path(__file__).resolve().parents[1])
    shutil.copy(__file__, packages / f"{NAME}.py")
    (packages / f"{NAME}.pth").write_text(f"import {NAME}; {NAME}.add_finder({root!a})\n")


if __name__ == "__main__":
    install()
