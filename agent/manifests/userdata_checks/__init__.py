"""Knows each operating system's format of userData, and checks ``spec.userData`` against it."""
