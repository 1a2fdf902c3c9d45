"""The messages between the stages of a plan. A plan with one stage has none."""
