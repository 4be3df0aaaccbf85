"""Runs an unedited script under a framework's adapter, for `--framework` of `perdure run`. See docs/frameworks.md."""
