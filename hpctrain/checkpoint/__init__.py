"""Checkpoints. A save is `snapshot`, `write`, `publish`; `reader` reads one. All of it goes through a `storage`."""
