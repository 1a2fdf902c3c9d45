"""The cost of training on many ranks: steps, messages, bytes and seconds, computed without sending anything.

`collectives.py` has the closed forms of each algorithm, `message_schedules.py` the messages themselves, `strategy.py`
the traffic of a training step, and `cost_model.py` its seconds.
"""
