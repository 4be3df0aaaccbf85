"""Decides which nodes the job suspects, leaves or waits for."""
