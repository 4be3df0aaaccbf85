"""Adapters for training frameworks. They use only the public API of perdure."""
