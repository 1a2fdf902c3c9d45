"""What the campaign measures: the cases behind the tables of README and the manual, and no others."""

from __future__ import annotations

from dataclasses import dataclass

from benchmarks.reproduce import summary


@dataclass(frozen=True)
class Part:
    """One run of a benchmark.

    Attributes:
        command: the benchmark's name and its options.
        results: the names of the files that it writes, without their suffix.
        is_timed: whether other work on the machine would change its figures.
        is_long: whether five repeats would take most of an hour. It then has too few for a verdict.
    """

    command: str
    results: tuple[str, ...] = ("result",)
    is_timed: bool = True
    is_long: bool = False

    @property
    def benchmark(self) -> str:
        return self.command.split()[0]

    @property
    def paths(self) -> list[str]:
        """Its results, relative to a folder of results."""
        return [f"{self.benchmark}/{result}" for result in self.results]


DDP = "ddp,ddp_tuned"
PARTS = (
    Part("trainers --jobs digits-2"),
    Part("trainers --jobs digits-8 --variant crowded", ("result-crowded",)),
    Part("trainers --jobs transformer --repeats 3 --variant transformer", ("result-transformer",), is_long=True),
    Part("kernels"),
    Part("numpy_steps"),
    Part("fixed_cost"),
    Part(f"step_time --ranks 2 --models cnn,gpt,mlp_adam --contenders mpi_flat,{DDP},ddp_zero,hpctrain"),
    Part("drop_ins --ranks 2 --contenders ddp_gloo,ddp_hpctrain,fsdp2_gloo,fsdp2_hpctrain"),
    Part("finetune --others trl,trl_returning --steps 1", ("result", "result-memory")),
    Part("unchanged --repeats 30"),
    Part(f"hosts_step_time --ranks-per-host 1 --contenders {DDP},hpctrain --repeats 5"),
    Part(
        "hosts_step_time --hosts 2 --without-mpi --links 1gbit --ranks-per-host 1 --models cnn,gpt "
        f"--contenders {DDP},hpctrain --repeats 11 --variant without-mpi",
        ("result-without-mpi",),
    ),
    Part("hosts_all_reduce --links 1gbit --ranks-per-host 1 --sizes 16MiB --repeats 5"),
    Part("latency"),
    Part("sharded_parameters --ranks 2 --models gpt,mlp"),
    Part("tensor --links memory,1gbit --ranks 2 --models gpt --contenders threads,dtensor,hpctrain"),
    Part(
        "pipeline --links memory,100mbit --ranks 2 --models gpt --contenders ddp,torch_1f1b,hpctrain_1f1b --repeats 8"
    ),
    Part("host_overhead --meshes replicas,shards,tensor,pipeline"),
    Part("main_step --ranks 8"),
    Part("all_reduce --ranks 2 --sizes 4,64KiB,256KiB,1MiB,4MiB,16MiB,64MiB --repeats 5"),
    Part(
        "all_reduce --ranks 4,8 --sizes 64KiB,1MiB,16MiB --programs hpctrain --repeats 5 --variant crowded",
        ("result-crowded",),
    ),
    Part("input --cases hdf5-contiguous,hdf5-chunks,hdf5-gzip"),
    Part("input --cases jpeg-first,jpeg-later,jpeg-shrunk-first,jpeg-shrunk-later --variant jpeg", ("result-jpeg",)),
    Part("whole_jobs --cases table,jpeg"),
    Part("whole_jobs --cases table-light,maps-light --variant light", ("result-light",)),
    Part("fields"),
    Part("startup --ranks 4 --repeats 5"),
    Part("saving --ranks 2"),
    Part("saving --pause --repeats 5", ("result-pause",)),
    Part("saving --load --repeats 5", ("result-load",)),
    Part("goodput"),
    Part("predict --formats parquet --repeats 5"),
    Part("predict --generate --contenders hpctrain,transformers_64 --repeats 5", ("result-generate",)),
    Part("privacy --ranks 2"),
    Part("memory --ranks 1,4 --contenders ddp_tuned,ddp_zero,hpctrain", is_timed=False),
    Part("fields --memory --repeats 5", ("result-memory",), is_timed=False),
    Part("order", is_timed=False),
    Part("sharded_memory --ranks 4", is_timed=False),
    Part("gpu_memory --cases all_weights,lora,sharded_lora", is_timed=False),
    *(Part(f"reproduce {name}", (f"result-{name}",), is_timed=False) for name in summary.PARTS),
)
