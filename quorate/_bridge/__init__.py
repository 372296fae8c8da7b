"""Runs the trio client in a background thread, for `quorate.aio` and `quorate.blocking`."""

from quorate.runtime.greenlets import prepare_trio

prepare_trio()  # gevent may have patched the process after `import quorate`
