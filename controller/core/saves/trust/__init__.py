"""Decides whether a saved or unsaved state may be wrong, or may make the training fail."""
