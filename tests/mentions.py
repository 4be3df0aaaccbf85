"""Asserts what a message states, without pinning its sentence."""

import re


def unwrapped(text):
    """Return the words of a wrapped text, such as the output of `perdure inspect`, on one line."""
    return " ".join(text.split())


class Mentions:
    """Equals a text with a line that has the terms in order. "step 1" matches neither "step 10" nor "step 1-3".

    Give the values and the key term: `assert core.logged("stock_late") == [Mentions("step 200", "30 s")]`.
    """

    __hash__ = None

    def __init__(self, *terms):
        self._terms = terms

    def __eq__(self, text):
        pattern = ".*".join(rf"(?<!\w){re.escape(term)}(?!\w|[-.]\d)" for term in self._terms)
        return isinstance(text, str) and re.search(pattern, text) is not None

    def __repr__(self):
        return f"Mentions{self._terms}"
