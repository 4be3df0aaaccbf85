"""Temporary replacements of a framework's methods. They are undone in reverse order, however the round ends."""

from collections.abc import Callable
from contextlib import ExitStack
from functools import wraps
from typing import Any

Around = Callable[..., Any]
"""Replaces a function. It receives the original function, followed by the arguments of the call."""


class FrameworkPatches(ExitStack):
    """A context manager that undoes its patches at its end."""

    def replace(self, owner: Any, name: str, value: object) -> None:
        """Set an existing attribute of an object, a class or a module.

        Raises:
            TypeError: If the attribute is missing, because perdure cannot work with this version of the framework.
        """
        require(owner, name)
        if name in vars(owner):
            self.callback(setattr, owner, name, vars(owner)[name])
        else:  # an instance, whose class has the attribute
            self.callback(owner.__dict__.pop, name, None)
        setattr(owner, name, value)

    def wrap(self, owner: Any, name: str, around: Around) -> None:
        """Replace a function or method by `around`. Raises TypeError like `replace`."""
        original = require(owner, name)

        @wraps(original)
        def replacement(*args: Any, **kwargs: Any) -> Any:
            return around(original, *args, **kwargs)

        self.replace(owner, name, replacement)

    def before(self, owner: Any, name: str, action: Callable[[], object]) -> None:
        """Call `action` before each call of a function or method."""

        def around(original: Any, /, *args: Any, **kwargs: Any) -> Any:
            action()
            return original(*args, **kwargs)

        self.wrap(owner, name, around)

    def after(self, owner: Any, name: str, action: Callable[[], object]) -> None:
        """Call `action` after each call of a function or method that has returned."""

        def around(original: Any, /, *args: Any, **kwargs: Any) -> Any:
            result = original(*args, **kwargs)
            action()
            return result

        self.wrap(owner, name, around)

    def inside(self, owner: Any, name: str, context: Callable[[], Any]) -> None:
        """Run each call of a function or method in the context manager that `context` returns."""

        def around(original: Any, /, *args: Any, **kwargs: Any) -> Any:
            with context():
                return original(*args, **kwargs)

        self.wrap(owner, name, around)


def require(owner: Any, name: str) -> Any:
    """Return an attribute of a framework that perdure relies on, or raise TypeError."""
    if not hasattr(owner, name):
        where = getattr(owner, "__name__", type(owner).__name__)
        raise TypeError(
            f"{where} has no attribute {name!r}, which perdure's integration needs: install a version of the framework "
            "that the integration's page in the docs lists, or use perdure.resilient with your own callbacks"
        )
    return getattr(owner, name)


def ignored(*args: Any, **kwargs: Any) -> None:
    """A replacement that does nothing."""
