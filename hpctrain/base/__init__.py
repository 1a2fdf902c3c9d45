"""Formatting, files and system calls, which every other part may import."""
