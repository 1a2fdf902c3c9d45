"""Tasks that tune the pretrained models of transformers, for `task.kind`. They are tasks like those of users."""
