"""Runs a script that uses the stock gRPC client, without letting the client address a public host."""

import runpy
import sys

from rocketmq.v5.util import Misc

if __name__ == "__main__":
    # Unless its own address is known, the client finds it through a socket that is aimed at a public host.
    assert Misc._Misc__LOCAL_IP is None
    Misc._Misc__LOCAL_IP = "127.0.0.1"
    runpy.run_path(sys.argv[1], run_name="__main__")
