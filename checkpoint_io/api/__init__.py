"""The public checkpoint API."""
