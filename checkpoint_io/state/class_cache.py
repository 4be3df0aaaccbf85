"""A cache for facts about classes that does not keep the classes alive.

A class that is defined in the training function is new in every round, and its methods may refer to that round's data.
"""

import functools
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary


def cache_by_class[Result](function: Callable[[Any], Result]) -> Callable[[Any], Result]:
    """Cache the results of a function of one class. A result must not refer to its class."""
    results: WeakKeyDictionary[type, Result] = WeakKeyDictionary()

    @functools.wraps(function)
    def cached(kind: type) -> Result:
        try:
            return results[kind]
        except KeyError:
            results[kind] = function(kind)
            return results[kind]

    return cached
