"""Detects silent data corruption by comparing the parameters of data-parallel replicas."""
