"""Definitions of the terms in a report."""

from __future__ import annotations

from hpctrain.study.forecast import LEAST_EFFICIENCY
from hpctrain.study.scaling import FEWEST_FOR_BOOTSTRAP, MOST_SPREAD

DEFINITIONS = {
    "Strong scaling": (
        "The global batch is constant and ranks share it, so the work of a rank shrinks. It shows how much faster the "
        "same training becomes."
    ),
    "Weak scaling": (
        "The batch per rank is constant, so the global batch grows with the ranks. It shows how many more samples are "
        "processed in the same time. Larger batches do not always need fewer steps: compare node-hours to a target."
    ),
    "Speed-up": (
        "The samples a second of a size, divided by those of the baseline. The baseline is the smallest size with full "
        "nodes if several such sizes were measured, and otherwise the smallest size."
    ),
    "Efficiency": (
        "The speed-up divided by the ideal one, which is the ratio of the ranks. At 50%, half of the node-hours are "
        "lost. Sizes below the baseline may exceed 100%."
    ),
    "It pays": (
        f"More ranks stop paying at the first world size at which the efficiency may be below {LEAST_EFFICIENCY:.0%} "
        "(lower end of its interval), or, in strong scaling, a step is no shorter than in the next smaller world. "
        "Worlds with more ranks than cores, and those whose interval has an upper end of more than "
        f"{MOST_SPREAD:g} times the lower one, support no conclusion."
    ),
    "Intervals": (
        f"With {FEWEST_FOR_BOOTSTRAP} runs or more, 90% bootstrap intervals of the median. With fewer runs, the range "
        "of single runs. Intervals of forecasts widen with the distance from the measured sizes."
    ),
}
OF_OWN_RUNS = {  # these do not apply to imported timings
    "Step": (
        "The median over runs of the mean step of the slowest rank, without the first quarter of the steps and without "
        "evaluations. Samples a second are the samples of these steps divided by their time, so a short last batch "
        "counts with its own size; results.csv counts all steps."
    ),
    "Where the time goes": (
        "Seconds of a step, mean over ranks: computing (forward and backward), the optimizer's update, preparing "
        "batches, communication, waiting for slower ranks, and the rest. If waiting could not be measured separately, "
        "communication includes it. In an unchanged script, computing includes the update and the rest. "
        "A slow rank's extra work raises the mean of computing, but counts as a loss by waiting."
    ),
    "What runs have learned": (
        "Metrics of the last evaluation, on data that was not trained on, after the steps that a run has made. In weak "
        "scaling larger worlds have seen more samples in as many steps, and made fewer steps for each."
    ),
    "Node-hours": "Hours times the number of nodes. Those to a target end when an evaluation first reaches it.",
    "What training costs": (
        "An epoch is the mean step times its steps. The whole training (training.epochs or training.max_steps) also "
        "has set-up, and the evaluations, saves and ends of epochs that were timed. Node-hours count whole nodes; "
        "core-hours and GPU-hours count the cores and GPUs that ranks use."
    ),
    "Model FLOP/s": (
        "Operations in the matrix products, convolutions and attention of the forward and backward passes, on all "
        "ranks. The optimizer and recomputed activations do not count."
    ),
    "Energy per sample": (
        "The mean power of all nodes, divided by the samples a second. RAPL covers processors and memory, NVML the "
        "GPUs in use, Cray whole nodes, and Slurm what the site measures. All of them include other programs "
        "on the same hardware."
    ),
    "Memory per rank, sent per step": (
        "Largest peak of resident memory of any rank; largest number of bytes that any rank sends in a mean step. "
        "Ranks that share memory send nothing."
    ),
    "* after a number of ranks": "More ranks than cores: the number of cores limits the speed-up.",
}
