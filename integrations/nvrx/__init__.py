"""Replacements for the classes of nvidia-resiliency-ext, for code that was written against them."""
