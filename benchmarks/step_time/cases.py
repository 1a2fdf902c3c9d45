"""Models, contenders and ratios of `step_time` and `hosts_step_time`."""

MODELS = ("cnn", "mlp", "gpt", "mlp_adam")
COMPETING = ("mpi_param", "mpi_flat", "ddp", "ddp_tuned", "ddp_zero", "hpctrain", "hpctrain_unread")
CONTENDERS = ("alone", *COMPETING)
COMPARISONS = {f"times {base}": {name: [base] for name in COMPETING if name != base} for base in ("alone", "ddp")}

WITH_LEVERS = ("ddp", "hpctrain", "hpctrain_autocast", "bf16_mixed", "bf16_mixed_unread")
LEVER_COMPARISONS = {
    f"times {base}": {name: [base] for name in WITH_LEVERS if name != base} for base in ("alone", "ddp")
}
