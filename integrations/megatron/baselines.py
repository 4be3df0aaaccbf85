"""Records what the script has built before `pretrain()`, so that every round begins with the same."""

import sys
from argparse import Namespace
from dataclasses import is_dataclass
from types import ModuleType
from typing import Any, cast


class ConfigBaseline:
    """The contents of trees of dataclasses, namespaces, lists and dicts, which can be restored in place.

    The script may hold references into a tree, so it is not replaced by a copy. Other objects are not looked into.
    """

    def __init__(self, *roots: object) -> None:
        self._contents: dict[int, tuple[Any, Any]] = {}
        waiting = list(roots)
        while waiting:
            node = waiting.pop()
            if isinstance(node, Namespace) or (is_dataclass(node) and not isinstance(node, type)):
                node = getattr(node, "__dict__", None)
            if type(node) in (dict, list) and id(node) not in self._contents:
                container = cast(Any, node)
                self._contents[id(node)] = container, container.copy()
                waiting += container.values() if hasattr(container, "values") else container

    def restore(self) -> None:
        for container, contents in self._contents.values():
            container.clear()
            container.update(contents) if hasattr(container, "update") else container.extend(contents)


class GlobalsBaseline:
    """The global variables of a package's imported modules, with the trees of a `ConfigBaseline` below them.

    Some of Megatron-LM's decide whether a rank enters a collective, so a reused process needs those of a new one.
    Functions, classes and modules are left as they are.
    """

    def __init__(self, package: str) -> None:
        self._variables: list[tuple[ModuleType, str, object]] = []
        for module_name, module in list(sys.modules.items()):
            if not f"{module_name}.".startswith(f"{package}."):
                continue
            for name, value in vars(module).items():
                if not name.startswith("__") and not callable(value) and not isinstance(value, ModuleType):
                    self._variables.append((module, name, value))
        self._trees = ConfigBaseline(*(value for _, _, value in self._variables))

    def restore(self) -> None:
        for module, name, value in self._variables:
            setattr(module, name, value)
        self._trees.restore()
