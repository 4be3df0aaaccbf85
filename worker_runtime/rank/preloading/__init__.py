"""Finds what the fork server and a hot spare can load before they have a rank."""
