"""Brings stored data of every release to today's form. Only this folder knows a release by its number.

Each kind of stored data has a file. Its function `migrated` takes the content as a dict, returns a new dict, and reads
no file. A reader calls it once, in memory, so the rest of the code knows only the newest format.
"""
