"""Jobs with a `hpctrain.Task`: the user's model, data sets and loss in the trainer's loop."""
