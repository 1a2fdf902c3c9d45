"""What all axes share to keep a part of a tensor from passing for the whole in a user's code."""
