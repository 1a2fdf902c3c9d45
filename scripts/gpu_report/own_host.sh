#!/bin/sh
# mpirun -n N own_host.sh COMMAND...: lets ranks that share one GPU use NCCL, which takes each for a host of its own.
# The data then go through sockets on loopback, and the ranks take turns on the GPU. That is for tests, and not fast.
export NCCL_HOSTID=process$$
export NCCL_NET=Socket NCCL_NET_PLUGIN=none NCCL_SOCKET_IFNAME=lo NCCL_SOCKET_FAMILY=AF_INET NCCL_IB_DISABLE=1
export NCCL_MNNVL_ENABLE=0 NCCL_NVLS_ENABLE=0 NCCL_P2P_DISABLE=1 NCCL_SHM_DISABLE=1 NCCL_RAS_ENABLE=0
export NCCL_MAX_CTAS=2 # each channel has buffers and sockets of its own
exec "$@"
