"""Makes the methods of torch for the state of a model and its optimizers work in the loop of a user."""
