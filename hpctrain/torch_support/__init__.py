"""Everything that depends on how torch works inside: its private names, changes to it, and tracing."""
