"""Straggler detection: finds the ranks that delay the others, from the step times sent with heartbeats."""
