"""Patches of torch and the frameworks, and the checks of their private names. Imports neither."""
