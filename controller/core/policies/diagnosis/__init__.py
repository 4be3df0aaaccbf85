"""Detects and explains hangs: timeouts, stalls, and the debuggers that suspend them."""
