"""NVML's recovery actions that do not mean a broken GPU."""

DRAIN_P2P = "drain p2p"  # the driver clears it once peer-to-peer traffic has stopped
DRAIN_AND_RESET = "drain and reset"  # after a contained memory error: work may continue or restart
RECOVER_IMEX = "recover imex domain"  # the node's IMEX daemon has failed
GPUS = "gpus"  # in a heartbeat's health: the GPUs that wait for a `drain`, and those with a `contained` error
