"""Whether a node is reached directly or through the environment's proxy, and which comes first."""

from __future__ import annotations

from .address import Address


class Routes:
    """The routes to the nodes of one `Mesh`. `proxy` is its option.

    By default the direct route comes first, because a proxy is often set only for the internet.
    Once the proxy has led to a node it comes first, because a firewall may make the direct route
    take longer to fail than a lease lasts.
    """

    def __init__(self, addresses: list[Address], proxy: bool | None) -> None:
        if proxy is not None and not isinstance(proxy, bool):
            raise TypeError("proxy is True, False or None; set its address in https_proxy")
        self._is_asked = proxy is True
        self._proxied: dict[Address, Address] = {}
        self._problems: dict[Address, str] = {}
        for address in addresses:
            if proxy is False or (proxy is None and address.is_loopback):
                continue
            try:
                if proxied := address.through_proxy():
                    self._proxied[address] = proxied
            except ValueError as error:
                if self._is_asked:
                    raise
                self._problems[address] = f"no proxy was tried, because {error}"

    def usual(self, addresses: list[Address], had_proxy: bool) -> list[Address]:
        """Give the first route to each node. `had_proxy` describes the latest connection."""
        if self._is_asked or had_proxy:
            return [self._proxied.get(address, address) for address in addresses]
        return addresses

    def other(self, addresses: list[Address], had_proxy: bool) -> list[Address]:
        """Give the route that `usual` does not, for each node that has two."""
        if self._is_asked:
            return []
        with_two = [address for address in addresses if address in self._proxied]
        return with_two if had_proxy else [self._proxied[address] for address in with_two]

    def problems(self, addresses: list[Address]) -> list[str]:
        """Say why the proxies for these nodes cannot be used."""
        return [self._problems[address] for address in addresses if address in self._problems]
