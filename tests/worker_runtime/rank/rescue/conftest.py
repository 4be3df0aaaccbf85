"""Gives warm starts to the writer processes of these tests."""

from ....checkpoint_io.warm_children import warm_children  # noqa: F401
