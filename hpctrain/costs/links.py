"""Links between ranks: seconds for each message and for each byte, measured or from a table.

A forecast for another network gives the name of its link between nodes (`LINKS`), or its latency and bandwidth. Seconds
for each byte follow from the data rate minus headers, and are reliable. Seconds for each step are rough: the time of a
short MPI message between two nodes, with a few switches. Libraries, settings and distance change them by half and more,
so measure your own network if latency matters: `python -m hpctrain.bench collectives`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace

from hpctrain.errors import SettingsError

_TCP = 1448 / 1538  # share of data in an Ethernet frame with 1500 bytes, including gap, preamble and TCP time stamps
_ROCE = 4096 / 4166  # the same for 4096 bytes of data, with gap, Ethernet, IP, UDP and InfiniBand headers
_INFINIBAND = 4096 / 4126  # the same for an InfiniBand packet with 4096 bytes of data

OVERHEAD_BYTES = 1 << 14
"""Size of the messages of `Link.overhead`; with longer ones on a slow link, it would mostly count polling."""


@dataclass(frozen=True)
class Link:
    """alpha: seconds for each step. beta: seconds for each byte.

    spread: repeated timings gave at least and at most this many times these values.
    overhead: seconds of a rank's processor to send a message of `OVERHEAD_BYTES` and receive one, in the background;
        0 if unknown.
    """

    alpha: float
    beta: float
    spread: tuple[float, float] = (1.0, 1.0)
    overhead: float = 0.0

    @property
    def processor_share(self) -> float:
        """The fraction of the time of a message for which a processor is busy with it; 1 or more on fast links."""
        return self.overhead / self.seconds(OVERHEAD_BYTES) if self.overhead else 0.0

    def seconds(self, num_bytes: float) -> float:
        """Seconds of one step with this number of bytes."""
        return self.alpha + self.beta * num_bytes

    def taking(self, times: float) -> Link:
        """The same link with the seconds of its steps multiplied by this factor."""
        return Link(times * self.alpha, times * self.beta, overhead=self.overhead)


@dataclass(frozen=True)
class Links:
    """Each link level that was measured.

    Attributes:
        messages: inside a node, by messages.
        shared: inside a node, through shared memory.
        between: between nodes.
    """

    messages: Link | None = None
    shared: Link | None = None
    between: Link | None = None

    def at(self, end: int) -> Links:
        """The fastest or slowest links that repeated timings allow: `end` 0 or 1 of each spread."""
        return Links(*(link and link.taking(link.spread[end]) for link in (self.messages, self.shared, self.between)))


@dataclass(frozen=True)
class NamedLink:
    """A link, and the source of its figures."""

    link: Link
    source: str


def _named(bits_per_second: float, share: float, alpha: float, source: str) -> NamedLink:
    return NamedLink(Link(alpha, 8 / (bits_per_second * share)), source)


LINKS: Mapping[str, NamedLink] = {
    "100mbit": _named(1e8, _TCP, 100e-6, "fast Ethernet, TCP in frames of 1500 bytes; nominal 100 us"),
    "1gbit": _named(
        1e9, _TCP, 25e-6, "Ethernet, TCP in frames of 1500 bytes; 24 us and 118 MB/s at nw-grid.ac.uk/LivMPI"
    ),
    "10gbit": _named(1e10, _TCP, 20e-6, "Ethernet, TCP in frames of 1500 bytes; nominal 20 us"),
    "25gbit": _named(2.5e10, _TCP, 15e-6, "Ethernet, TCP in frames of 1500 bytes; nominal 15 us"),
    "100gbit": _named(1e11, _ROCE, 3e-6, "Ethernet, RoCE v2; nominal 3 us"),
    "hdr100": _named(1e11, _INFINIBAND, 1.5e-6, "InfiniBand HDR on two lanes, packets of 4 KiB; nominal 1.5 us"),
    "hdr200": _named(2e11, _INFINIBAND, 1.5e-6, "InfiniBand HDR, packets of 4 KiB; nominal 1.5 us"),
    "ndr200": _named(2e11, _INFINIBAND, 1.5e-6, "InfiniBand NDR on two lanes, packets of 4 KiB; nominal 1.5 us"),
    "ndr400": _named(4e11, _INFINIBAND, 1.5e-6, "InfiniBand NDR, packets of 4 KiB; nominal 1.5 us"),
    "slingshot11": _named(2e11, _ROCE, 2e-6, "HPE Slingshot with 200 Gbit/s ports, dragonfly; nominal 2 us"),
}
"""Links of one port of a node; "4xslingshot11" is four of them."""

GPU_LINKS: Mapping[str, NamedLink] = {
    "pcie4": _named(16 * 16e9, 128 / 130, 10e-6, "PCIe 4.0, 16 lanes; assumed 10 us"),
    "pcie5": _named(16 * 32e9, 128 / 130, 10e-6, "PCIe 5.0, 16 lanes; assumed 10 us"),
    "nvlink3": _named(12 * 200e9, 1.0, 5e-6, "the 12 links of an A100; assumed 5 us"),
    "nvlink4": _named(18 * 200e9, 1.0, 5e-6, "the 18 links of an H100; assumed 5 us"),
}
"""Links between the GPUs of a node: the nominal rates of one direction."""

_FIGURES = re.compile(r"(?P<alpha>[\d.]+) *(?P<time>ns|us|ms) *, *(?P<rate>[\d.]+) *(?P<unit>[KMGT])(?P<kind>bit|B)/s")
_PORTS = re.compile(r"(?P<ports>[1-9]\d?)x(?P<name>\w+)")
_SECONDS = {"ns": 1e-9, "us": 1e-6, "ms": 1e-3}
_UNITS = {"K": 1e3, "M": 1e6, "G": 1e9, "T": 1e12}


def split_ports(text: str) -> tuple[int, str]:
    """The ports and the name in "4xslingshot11"; any other text is one port."""
    found = _PORTS.fullmatch(text)
    return (int(found["ports"]), found["name"]) if found else (1, text)


def link_of(text: str, named: Mapping[str, NamedLink] = LINKS) -> Link:
    """The link with this name, of one port or as in "4xhdr200" of several; or with values such as "2us,24GB/s".

    Headers are not subtracted from such a rate.

    Raises SettingsError for anything else.
    """
    ports, name = split_ports(text)
    if name in named:
        return replace(named[name].link, beta=named[name].link.beta / ports)
    found = _FIGURES.fullmatch(text.strip())
    try:
        alpha, rate = (float(found[name]) for name in ("alpha", "rate")) if found else (0.0, 0.0)
    except ValueError:
        found, rate = None, 0.0
    if found is None or not (1e-9 <= rate <= 1e15 and alpha <= 1e15):
        raise SettingsError(
            f'unknown link "{text}"; available: {", ".join(named)}; for four ports, as in 4x{[*named][-1]}; or give '
            'figures such as "2us,24GB/s"'
        )
    bits = 8 if found["kind"] == "B" else 1
    return Link(alpha * _SECONDS[found["time"]], 8 / (rate * _UNITS[found["unit"]] * bits))
