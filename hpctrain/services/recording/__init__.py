"""The part of `hpctrain rehearse` that works inside the ranks. An ordinary run does not import it."""
