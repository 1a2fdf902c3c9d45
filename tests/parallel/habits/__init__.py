"""The habit matrix: what users of torch do in their loops, on every mesh, compared with one process in float64.

A habit is a function of plain torch in a file `habits_*.py`; see `habit.py`, and `loop.py` for its third argument.

    python tests/parallel/habits --help       runs any cells, also those that crash or hang, and lists the faults
"""
