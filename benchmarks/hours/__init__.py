"""The hours of a request beside those of whole runs."""
