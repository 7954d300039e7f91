"""The benchmark program. README.md in this folder describes its cases and its method."""
