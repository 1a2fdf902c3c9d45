"""Histories of an operator's commands: `commands.py` runs them in this process, `machine.py` checks them."""
