"""The time that a rank needs for the ids of a step."""
