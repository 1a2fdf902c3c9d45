"""`hpctrain preview`: shows what the model of a job will be fed."""
