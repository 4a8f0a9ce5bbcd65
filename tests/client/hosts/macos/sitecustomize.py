"""Emulates the differences of Python on macOS that can affect a local cluster."""

import fcntl
import os
import resource
import socket
import sys
import time

del os.fdatasync, os.posix_fallocate, os.posix_fadvise, os.memfd_create, os.sched_getaffinity
del os.eventfd, os.pipe2, time.CLOCK_BOOTTIME
del socket.TCP_KEEPIDLE, socket.TCP_USER_TIMEOUT, socket.TCP_QUICKACK, socket.SO_PEERCRED
fcntl.F_FULLFSYNC = fcntl.F_GETFD
resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))


def audit(event, args):
    if event in ("open", "os.listdir") and str(args[0]).startswith(("/proc/", "/sys/")):
        raise FileNotFoundError(args[0])
    if event == "ctypes.dlsym" and args[1] in ("prctl", "mallopt"):
        raise AttributeError(args[1])
    if event == "resource.setrlimit" and args[1][0] > 10_240:
        raise ValueError("current limit exceeds maximum limit")


sys.addaudithook(audit)
