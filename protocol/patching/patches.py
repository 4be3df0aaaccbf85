"""Replaces attributes of other packages at run time. Every patch that perdure applies goes through `Patches`.

Prefer a framework's extension point to a patch. Declare each private name as `internals.py` describes.

perdure never patches itself, because its source would then not show what runs. Its own parts use interfaces instead.
"""

import functools
import inspect
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from importlib.machinery import ModuleSpec
from types import FunctionType, MethodType, ModuleType
from typing import Any, cast

from .internals import UnsupportedVersion

Around = Callable[..., Any]
"""A replacement that receives the original function, followed by the arguments of the call."""

Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]
"""Takes an original function and returns its replacement."""
Makers = Mapping[tuple[str, str], Decorator]
"""The patches of functions, by the module and the name of each."""


@dataclass
class Call:
    """One call of a patched function. For a method that is patched on its class, `args` begins with the instance."""

    function: Callable[..., Any]
    args: list[Any]
    kwargs: dict[str, Any]

    def argument(self, name: str) -> Any:
        """Return the value that the call passes for the parameter `name`, or None if it passes none."""
        return argument(self.function, name, self.args, self.kwargs)

    def get(self, position: int, name: str) -> Any:
        """Like `argument`, for a parameter with a known position. This works even if a decorator hides the names."""
        if position < len(self.args):
            return self.args[position]
        return self.kwargs.get(name)

    def set(self, position: int, name: str, value: object) -> None:
        """Pass `value` for the parameter with this position and name."""
        if position < len(self.args):
            self.args[position] = value
        else:
            self.kwargs[name] = value


class Patches(ExitStack):
    """A group of patches. `close`, or the end of a `with` block, undoes them in reverse order.

    An owner is a module, a class or an object. Patching an attribute that it lacks raises `UnsupportedVersion`.
    An owner that belongs to perdure raises TypeError.
    """

    _watcher: "_ImportWatcher | None" = None

    def replace(self, owner: Any, name: str, value: object) -> None:
        """Set an attribute. Its present value returns at the end, even if it is assigned again in between."""
        _refuse_own(owner, name)
        attribute(owner, name)
        self.callback(_restorer(owner, name))
        setattr(owner, name, value)

    def decorate(self, owner: Any, name: str, decorator: Decorator) -> None:
        """Apply a decorator to a function or method.

        If another package patches the function later, its patch stays at the end, and still calls the decorated
        function. So that function must remain safe to call.
        """
        _refuse_own(owner, name)
        original = attribute(owner, name)
        restore = _restorer(owner, name)
        decorated = decorator(original)

        def restore_unless_patched_again() -> None:
            if owner.__dict__.get(name) is decorated:
                restore()

        self.callback(restore_unless_patched_again)
        setattr(owner, name, decorated)

    def wrap(self, owner: Any, name: str, around: Around, *, also_in: Collection[str] = ()) -> None:
        """Route the calls of a function or method through `around`.

        `also_in` lists top-level packages, or `__main__`, whose modules may have imported the function by name. Their
        references are replaced too.

        The function that `around` receives shows its parameters, even if another library's wrapper hides them.
        """
        original = attribute(owner, name)
        inner = with_parameters(original, name)

        @functools.wraps(original)
        def replacement(*args: Any, **kwargs: Any) -> Any:
            return around(inner, *args, **kwargs)

        self.replace(owner, name, replacement)
        if not also_in:
            return
        for module_name, module in list(sys.modules.items()):
            if module_name.partition(".")[0] in also_in and getattr(module, "__dict__", {}).get(name) is original:
                self.replace(module, name, replacement)

    def before(self, owner: Any, name: str, action: Callable[[], object]) -> None:
        """Call `action` before each call of a function or method."""

        def around(original: Any, /, *args: Any, **kwargs: Any) -> Any:
            action()
            return original(*args, **kwargs)

        self.wrap(owner, name, around)

    def intercept(self, owner: Any, name: str, action: Callable[[Call], object]) -> None:
        """Pass each call of a function or method to `action`, which may change the arguments, and then make it."""

        def around(original: Any, /, *args: Any, **kwargs: Any) -> Any:
            call = Call(original, list(args), kwargs)
            action(call)
            return original(*call.args, **call.kwargs)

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

    def when_imported(self, name: str, action: Callable[[ModuleType], object]) -> None:
        """Call `action` once with the module `name`: now if it is loaded, and otherwise right after its import."""
        module = sys.modules.get(name)
        if module is not None:
            action(module)
            return
        if self._watcher is None:
            self._watcher = _ImportWatcher()
        if self._watcher not in sys.meta_path:
            self.callback(self._watcher.remove)
            sys.meta_path.insert(0, self._watcher)
        self._watcher.actions.setdefault(name, []).append(action)


PERMANENT = Patches()
"""The patches that last as long as the process. Apply each of them only once."""


class _ImportWatcher:
    """The `sys.meta_path` finder behind `when_imported`. The other finders locate the module."""

    def __init__(self) -> None:
        self.actions: dict[str, list[Callable[[ModuleType], object]]] = {}
        self._searching: set[str] = set()
        """Prevents an endless recursion with a finder that also asks all others. The import lock protects it."""

    def remove(self) -> None:
        self.actions.clear()
        if self in sys.meta_path:
            sys.meta_path.remove(self)

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in self.actions or name in self._searching or self not in sys.meta_path:
            return None
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        specs = (finder.find_spec(name, path, target) for finder in later if hasattr(finder, "find_spec"))
        self._searching.add(name)
        try:
            spec = next((found for found in specs if found is not None), None)
        finally:
            self._searching.discard(name)
        if spec is not None and spec.loader is not None:
            spec.loader.exec_module = functools.partial(self._execute, spec.loader.exec_module)
        return spec

    def _execute(self, original: Callable[[ModuleType], None], module: ModuleType) -> None:
        original(module)
        for action in self.actions.get(module.__name__, ()):
            action(module)
        # If an action fails, so does the import. A second import must not yield the module without its patches.
        self.actions.pop(module.__name__, None)


def _refuse_own(owner: object, name: str) -> None:
    """Raise TypeError if `owner` is a module or a class of perdure, or an instance of such a class."""
    if isinstance(owner, ModuleType):
        home = owner.__name__
    elif isinstance(owner, type):
        home = owner.__module__
    else:
        home = type(owner).__module__
    if str(home).partition(".")[0] == "perdure":
        raise TypeError(f"{name!r} belongs to {home}, and perdure does not patch itself: add an interface there")


def _restorer(owner: Any, name: str) -> Callable[[], None]:
    """Return a function that gives an attribute its present value again."""
    if name in vars(owner):
        return functools.partial(setattr, owner, name, vars(owner)[name])

    def inherit() -> None:
        if name in vars(owner):
            delattr(owner, name)

    return inherit


def attribute(owner: Any, name: str) -> Any:
    """Return an attribute of another package that perdure relies on, or raise `UnsupportedVersion`."""
    if not hasattr(owner, name):
        where = getattr(owner, "__name__", type(owner).__name__)
        raise UnsupportedVersion(
            f"{where} has no attribute {name!r}, which perdure's integration needs: install a version of the framework "
            "that the integration's page in the docs lists, or use perdure.resilient with your own callbacks"
        )
    return getattr(owner, name)


def imported_value(module: str, path: str) -> Any:
    """Return the value at the dotted `path`, or None if the module is not imported or its version has no such name."""
    found: Any = sys.modules.get(module)
    for name in path.split("."):
        found = getattr(found, name, None)
    return found


def fields_of(holder: object) -> dict[str, Any]:
    """Return a copy of the attributes of a framework's object."""
    return dict(vars(holder))


def argument(function: Callable[..., Any], name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Return the value that a call of `function` passes for the parameter `name`, or None if it passes none.

    Raises:
        UnsupportedVersion: If the value may be among the positional arguments, and its position is unknown. A patch
            that only observes must not fail for that reason, so it uses `Call.get`.
    """
    if name in kwargs or not args:
        return kwargs.get(name)
    names = list(inspect.signature(function).parameters)
    if name not in names:
        raise UnsupportedVersion(
            f"perdure needs the argument {name!r} of {function!r}, which shows no such parameter: if that function "
            "wraps another, decorate it with functools.wraps"
        )
    position = names.index(name)
    return args[position] if position < len(args) else None


def ignored(*args: Any, **kwargs: Any) -> None:
    """A replacement that does nothing."""


def with_parameters(function: Callable[..., Any], name: str) -> Callable[..., Any]:
    """Return an equivalent of the attribute `function` that has the signature of the function defined as `name`.

    A wrapper that takes `*args` and lacks `functools.wraps` hides the parameters of the function that it calls. A patch
    that seeks an argument by its name would then fail the user's call. But such a wrapper must refer to that function,
    and the function still has the name under which it was defined.

    That is `function` itself if it shows its parameters, or if they cannot be determined.
    """
    if isinstance(function, MethodType):
        return MethodType(with_parameters(function.__func__, name), function.__self__)
    # A function in C wraps nothing, and parsing its signature would cost each new process 20 ms.
    if inspect.isbuiltin(function) or not _hides_parameters(function):
        return function
    signatures = _defined_signatures(function, name)
    if len(signatures) != 1:
        return function

    @functools.wraps(function)
    def forward(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    forward.__name__ = name  # a later search finds it by that
    vars(forward)["__signature__"] = signatures[0]
    return forward


def _hides_parameters(function: Callable[..., Any]) -> bool:
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):  # a function in C
        return False
    return any(each.kind is each.VAR_POSITIONAL for each in parameters)


def _defined_signatures(wrapper: Callable[..., Any], name: str) -> list[inspect.Signature]:
    """Return the signatures of the functions called `name` that `wrapper` refers to, also through further wrappers."""
    signatures: list[inspect.Signature] = []
    pending: list[Any] = [wrapper]
    seen: dict[int, object] = {}
    while pending:
        candidate = pending.pop()
        if id(candidate) in seen or isinstance(candidate, type) or not callable(candidate):
            continue
        seen[id(candidate)] = candidate
        with suppress(Exception):  # a foreign object may raise anything when it is inspected
            if _hides_parameters(candidate):
                pending += _references(candidate)
            elif candidate.__name__ == name:
                signatures.append(inspect.signature(candidate))
    return signatures


def _references(wrapper: Any) -> list[Any]:
    if isinstance(wrapper, FunctionType):
        variables = inspect.getclosurevars(wrapper)
        return [*variables.nonlocals.values(), *variables.globals.values()]
    if isinstance(wrapper, functools.partial):
        bound = cast("functools.partial[Any]", wrapper)
        return [bound.func, *bound.args, *bound.keywords.values()]
    return list(cast("dict[str, Any]", vars(wrapper)).values())
