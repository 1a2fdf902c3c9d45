"""Tuning: measured tables, from which "auto" chooses an algorithm for each number of bytes.

`python -m hpctrain.bench collectives` measures and writes a site's tables. Without them, "auto" follows
`all_reduce/rule.py`.

The tables of the package, in `defaults.json`, choose only for `STABLE`, and give forecasts the links that were not
timed. Do not measure them again: another choice would change the bits of every training that uses it.
"""
