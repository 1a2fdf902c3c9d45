"""`Run`: what every training gets, a job as well as a script: run directory, reports, checkpoints, stop requests."""
