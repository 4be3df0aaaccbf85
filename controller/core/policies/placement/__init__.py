"""Assigns ranks to slots, and chooses the size of the world."""
