#!/usr/bin/env -S python3 -B
"""Prints an unused port on loopback, for shell scripts."""

import brokers

print(brokers.free_port())
