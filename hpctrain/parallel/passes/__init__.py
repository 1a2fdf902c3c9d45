"""The passes of a step on any mesh. A model without a pipeline is one stage."""
