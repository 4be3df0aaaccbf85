"""The measurements and findings that ranks report to the controller."""
