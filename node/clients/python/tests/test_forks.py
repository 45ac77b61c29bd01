"""Which sockets a forked child keeps."""

import os
import socket
import unittest
import warnings
from unittest import mock

from rolecast.address import Address
from rolecast.channel import Channel

from .harness import PATIENCE_S


def is_connected(descriptor: int) -> bool:
    with socket.socket(fileno=os.dup(descriptor)) as sock:
        try:
            return bool(sock.getpeername())
        except OSError:
            return False


class Forks(unittest.TestCase):
    # On macOS, every TCP socket has the device 0 and the inode 0.
    @mock.patch("os.fstat", mock.Mock(return_value=os.stat_result((0,) * 10)))
    def test_a_child_loses_the_sockets_of_the_client_and_keeps_those_of_the_program(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as server:
            [address] = Address(f"127.0.0.1:{server.getsockname()[1]}").resolve()
            kept, ended = (Channel(address, None, PATIENCE_S) for _ in range(2))
            with socket.create_connection(server.getsockname()) as own:
                # The program's socket takes over the descriptor of a connection that has ended.
                reused = os.dup2(own.fileno(), ended.sock.detach())
            self.addCleanup(os.close, reused)
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", DeprecationWarning)
                if (child := os.fork()) == 0:
                    try:
                        os._exit(10 * is_connected(kept.sock.fileno()) + is_connected(reused))
                    finally:
                        os._exit(99)
            self.assertEqual(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), 1)
            self.assertTrue(is_connected(kept.sock.fileno()))
