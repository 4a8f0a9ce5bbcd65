"""Emulates the differences of Python on Windows that can affect the client."""

import asyncio
import errno
import os
import select
import signal
import socket
import sys
import time

del os.fork, os.register_at_fork, os.getuid, os.uname, signal.SIGALRM, signal.pthread_sigmask
del select.poll, select.epoll, select.POLLIN, select.POLLOUT
del time.clock_gettime, time.CLOCK_MONOTONIC, time.CLOCK_BOOTTIME
sys.modules.update(dict.fromkeys(("fcntl", "uvloop")))
real_pair = socket.socketpair
real_connect = socket.socket.connect_ex
unix = socket.AF_UNIX
del socket.AF_UNIX, socket.MSG_DONTWAIT


def connect_ex(sock, address):
    code = real_connect(sock, address)
    return errno.EWOULDBLOCK if code == errno.EINPROGRESS else code


socket.socket.connect_ex = connect_ex
socket.socketpair = lambda: real_pair(unix)
for name in ("add_reader", "add_writer", "remove_reader", "remove_writer"):  # as in the proactor
    setattr(asyncio.SelectorEventLoop, name, getattr(asyncio.AbstractEventLoop, name))
