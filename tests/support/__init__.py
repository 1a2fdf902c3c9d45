"""What tests of several folders share. `programs/` holds what they launch."""
