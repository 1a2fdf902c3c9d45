from support.runs_on_ranks import on_ranks  # noqa: F401
