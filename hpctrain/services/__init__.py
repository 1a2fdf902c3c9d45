"""Optional parts of a run. A run imports a service only if its settings or its launcher ask for it."""
