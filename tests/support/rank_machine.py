"""Runs one rank whose own process group does not use the host name, and prints what rank 0 broadcasts.

python -m tests.support.rank_machine RANK INIT_METHOD [INTERFACE_FOR_P2PFL | "never connects"]
"""

import os
import signal
import sys
import threading

from torch import distributed

from p2pfl.loop.peer import rank_channel


def main(rank, init_method, interface=""):
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job inherits that it is ignored
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"  # for the script's group only, as NCCL finds its interface by itself
    distributed.init_process_group("gloo", init_method, rank=int(rank), world_size=2)
    del os.environ["GLOO_SOCKET_IFNAME"]
    if interface == "never connects":
        rank_channel._create_gloo = lambda *_: threading.Event().wait()
    elif interface:
        os.environ["GLOO_SOCKET_IFNAME"] = interface
    channel = rank_channel.RankChannel(distributed.group.WORLD)
    print("connecting", flush=True)
    try:
        channel.open()
    except BaseException as error:
        channel.close(type(error).__name__)
        raise
    print("received", channel.broadcast_bytes(b"weights" if rank == "0" else b"").decode())
    distributed.barrier()
    distributed.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
