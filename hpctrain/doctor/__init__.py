"""`python -m hpctrain.doctor`: checks whether jobs will work here."""
