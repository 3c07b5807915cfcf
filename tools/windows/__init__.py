"""Builds and tests the Windows wheel on Linux."""
