"""`hpctrain rehearse`: launches short runs of a job or a script, and compares what `services/recording` writes."""
