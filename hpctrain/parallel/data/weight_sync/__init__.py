"""Weight synchronisation: how every rank gets the updated weights."""
