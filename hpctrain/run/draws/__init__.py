"""The global random generators in a script: who seeds them, and which ranks draw alike."""
