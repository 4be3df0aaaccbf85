"""The commands: each parses its arguments, calls the packages that do the work, and prints."""
