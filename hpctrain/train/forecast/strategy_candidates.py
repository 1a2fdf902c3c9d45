"""The candidates for `parallel.strategy = "auto"`: a job with its open settings filled in, in every possible way."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from math import isqrt
from typing import Any

from hpctrain.errors import HpctrainError, SettingsError
from hpctrain.job.composition import check_composition
from hpctrain.job.limits import STAGES
from hpctrain.job.load import load_parallel
from hpctrain.job.sections.parallel import AXES, OF_AUTO
from hpctrain.job.settings import Job, Parallel
from hpctrain.job.strategies import STRATEGY_FACTS
from hpctrain.parallel.plan import Plan, micro_batches_of

_MOST_PARTS = 4  # maximum number of ranks on several nodes that divide layers, because they wait in each layer
_SCHEDULES = ("interleaved_1f1b", "zero_bubble", "zb_v")


@dataclass(frozen=True)
class Candidates:
    """The ways in which `num_ranks` ranks can train a job.

    Settings that the job gives are kept, also if they equal the defaults.

    Attributes:
        job: a job whose `parallel.strategy` is "auto".
        num_ranks, ranks_per_node: of the world.
        refusal: why the task cannot be trained as a candidate says; see `Workload`.
    """

    job: Job
    num_ranks: int
    ranks_per_node: int
    refusal: Callable[[Job], str] = lambda job: ""

    def on_its_mesh(self) -> list[Job]:
        """The candidates on the mesh that the job has with a fixed strategy, the simplest first.

        Raises SettingsError, or MeshError, if there are none. It is cheap, so settings can be refused early.
        """
        parallel, reasons = self.job.parallel, list[str]()
        if parallel.experts != 1:
            raise SettingsError(
                f"parallel.strategy=auto does not support parallel.experts={parallel.experts}: use "
                "parallel.strategy=all_reduce"
            )
        fillings = [
            {"strategy": name, **its}
            for name, facts in STRATEGY_FACTS.items()
            for its in facts.candidates
            if facts.is_exact or parallel.allow_approximate
        ]
        found = {str(its.parallel): its for its in map(self._filled, fillings) if self._allows(its, reasons)}
        if not found:
            more = "" if parallel.allow_approximate else "; parallel.allow_approximate=true adds more"
            raise SettingsError(f"parallel.strategy=auto found no strategy for the other settings: {reasons[0]}{more}")
        Plan.fit(next(iter(found.values())).parallel, self.num_ranks)
        return [*found.values()]

    def on_other_meshes(self, most_stages: int) -> Iterator[Job]:
        """The candidates with up to `most_stages` stages, and with layers or images divided among ranks.

        None if the number of replicas affects the result of training, through the global batch or the learning rate.
        """
        job, own = self.job, Plan.fit(self.job.parallel, self.num_ranks)
        if job.training.batch_per_rank or job.schedule.scale_lr != "none":
            return
        sharing = _divisors(self.num_ranks) if not job.has_own_model else [1]  # a user's own model may not support it
        for tensor, domain in (*((its, 1) for its in sharing), *((1, its) for its in sharing[1:])):
            for stages in _divisors(self.num_ranks // (tensor * domain)):
                axes = {"tensor": tensor, "domain": domain, "pipeline": stages}
                its = self._filled({"strategy": Parallel().strategy, **axes})
                try:
                    mesh = Plan.fit(its.parallel, self.num_ranks)
                except HpctrainError:  # the degrees given by the job are invalid
                    continue
                asked = (mesh.axes["tensor"], mesh.axes["domain"], mesh.axes["pipeline"])
                is_new = asked == (tensor, domain, stages) and mesh != own
                is_near = domain <= self.ranks_per_node and tensor <= max(self.ranks_per_node, _MOST_PARTS)
                if is_new and is_near and stages <= min(most_stages, STAGES) and self._allows(its, []):
                    samples = job.training.batch_size // mesh.axes["data"]
                    if stages == 1 or samples >= micro_batches_of(its.parallel, stages):
                        yield its

    def with_other_schedules(self, job: Job) -> Iterator[Job]:
        """One of `on_other_meshes` that has stages, with other schedules."""
        if "schedule" not in self.job.parallel.model_fields_set:
            for schedule in _SCHEDULES:
                its = _with(job, {"schedule": schedule})
                if self._allows(its, []):
                    yield its

    def _allows(self, job: Job, reasons: list[str]) -> bool:
        if _refuses(job, reasons):
            return False
        if reason := self.refusal(job):
            reasons.append(reason)
        return not reason

    def _filled(self, filling: Mapping[str, Any]) -> Job:
        given = self.job.parallel.model_fields_set - {"strategy"}
        own = {key: value for key, value in filling.items() if key not in given}
        if own.get("tensor", self.job.parallel.tensor) != 1 and self.num_ranks > self.ranks_per_node:
            own["order"] = self.job.parallel.full_order  # only then may ranks of several nodes divide layers
        return _with(self.job, {**own, **{key: Parallel.model_fields[key].default for key in OF_AUTO}})


def chosen_before(job: Job, settings: Mapping[str, Any]) -> Job | None:
    """The job with the settings of section `parallel` that an earlier run chose, read from its checkpoint.

    None if the job now asks for other settings, or if they do not fit its other settings.
    """
    try:
        chosen = load_parallel({**settings})
    except SettingsError:  # settings of another version
        return None
    asked = job.parallel.model_fields_set - {"strategy", *OF_AUTO}
    its = job.model_copy(update={"parallel": chosen})
    is_allowed = job.parallel.allow_approximate or is_exact(chosen)
    is_as_asked = all(getattr(chosen, key) == getattr(job.parallel, key) for key in asked - {"order"})
    is_as_asked &= "order" not in asked or chosen.full_order == job.parallel.full_order
    return its if is_allowed and is_as_asked and not _refuses(its, []) else None


def in_words(parallel: Parallel) -> str:
    """The settings that select it, e.g. "all_reduce pipeline=2 cut=[3]"."""
    fields = Parallel.model_fields
    given = (f"{key}={str(getattr(parallel, key)).replace(' ', '')}" for key in fields if key != "strategy")
    defaults = {f"{key}={str(field.get_default()).replace(' ', '')}" for key, field in fields.items()}
    defaults.add(f"order={[*AXES]}".replace(" ", ""))
    return " ".join([parallel.strategy, *(its for its in given if its not in defaults)])


def is_exact(parallel: Parallel) -> bool:
    """Whether ranks make the same steps as one process with the same global batches."""
    waits = STRATEGY_FACTS[parallel.strategy].is_exact and parallel.consistency == "synchronous"
    return waits and parallel.compression == "none"


def _with(job: Job, changes: Mapping[str, Any]) -> Job:
    return job.model_copy(update={"parallel": job.parallel.model_copy(update=changes)})


def _refuses(job: Job, reasons: list[str]) -> bool:
    """Whether the settings cannot be combined; the reasons are added to `reasons`."""
    found = [problem.text for problem in check_composition(job)]
    reasons += found
    return bool(found)


def _divisors(number: int) -> list[int]:
    small = [divisor for divisor in range(1, isqrt(number) + 1) if number % divisor == 0]
    return sorted({*small, *(number // divisor for divisor in small)})
