#!/usr/bin/python3
"""A service of Type=notify that answers on its activated socket with its secret. It uses systemd's own library."""
import ctypes
import os
import socket

systemd = ctypes.CDLL("libsystemd.so.0")
assert systemd.sd_listen_fds(0) == 1
assert systemd.sd_watchdog_enabled(0, None) > 0
listener = socket.socket(fileno=3)
assert systemd.sd_notify(0, f"MAINPID={os.getpid()}\nREADY=1\nSTATUS={os.environ['NOTIFY_SOCKET']}".encode()) > 0
assert systemd.sd_notify_barrier(0, ctypes.c_uint64(30_000_000)) > 0  # it passes a file descriptor
while True:
    with listener.accept()[0] as connection:
        connection.sendall(os.environ["DB_PASSWORD"].encode())
