"""The backend "hpctrain" of `torch.distributed`: `import hpctrain.compat.torch_distributed` registers it.

`torch.distributed.init_process_group("hpctrain")` then needs no address, port or store under mpirun, srun and
`python -m hpctrain.local`. Where torch has no MPI of its own, the backend "mpi" is this one too.
docs/from_torchrun.md says more.
"""

from hpctrain.compat.torch_distributed.torch_registration import register

register()
