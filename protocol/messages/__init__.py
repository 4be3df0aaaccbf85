"""The messages between perdure's processes, and their encoding."""
