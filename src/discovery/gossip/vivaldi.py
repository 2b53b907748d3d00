"""Network coordinates: estimates of the round-trip time between nodes, learned from acks.

The algorithm is Vivaldi (Dabek, Cox, Kaashoek, Morris, 2004) with a height for the access link, an adjustment term (Ledlie,
Gardner, Seltzer, 2007: "Network Coordinates in the Wild"), a latency filter, and gravity towards the origin. Distances and
round-trip times are in seconds.
"""

import math
import random
from collections import deque
from typing import Final

import msgspec

from .codec import MalformedMessage, pack, unpack
from .messages import WireStruct

DIMENSIONS: Final = 8
_VERSION: Final = 1
_MAX_ERROR: Final = 1.5
_CE: Final = 0.25
_CC: Final = 0.25
_ADJUSTMENT_WINDOW_SIZE: Final = 20
_MIN_HEIGHT: Final = 1e-5
_LATENCY_FILTER_SIZE: Final = 3
_GRAVITY_RHO: Final = 150.0
_ZERO_THRESHOLD: Final = 1e-6
_MAX_ROUND_TRIP_SECONDS: Final = 10.0

Vector = list[float]


class Coordinate(WireStruct, frozen=True):
    """Network coordinate. `error` is the uncertainty (0 is certain). `height` and `adjustment` are in seconds."""

    vec: list[float] = msgspec.field(default_factory=lambda: [0.0] * DIMENSIONS)
    error: float = _MAX_ERROR
    adjustment: float = 0.0
    height: float = _MIN_HEIGHT

    def is_valid(self) -> bool:
        return len(self.vec) == DIMENSIONS and all(map(math.isfinite, (*self.vec, self.error, self.adjustment, self.height)))

    def distance(self, other: Coordinate) -> float:
        """Return the estimated round-trip time to another coordinate in seconds."""
        raw = self.raw_distance(other)
        adjusted = raw + self.adjustment + other.adjustment
        return adjusted if adjusted > 0 else raw

    def raw_distance(self, other: Coordinate) -> float:
        return math.dist(self.vec, other.vec) + self.height + other.height


def encode_payload(coordinate: Coordinate) -> bytes:
    """Encode a coordinate as the payload of an ack."""
    return bytes((_VERSION,)) + pack(coordinate)


def decode_payload(payload: bytes) -> Coordinate:
    """Decode the coordinate in an ack. Raises `MalformedMessage` if the payload or the coordinate is invalid."""
    if payload[0] != _VERSION:
        raise MalformedMessage(f"unknown version {payload[0]} of coordinates")
    coordinate = unpack(payload[1:], Coordinate)
    if not coordinate.is_valid():
        raise MalformedMessage("invalid coordinate")
    return coordinate


class Vivaldi:
    """Coordinate of this node, and those of the nodes it has probed."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self.coordinate = Coordinate()
        self.resets = 0
        self._others: dict[str, Coordinate] = {}
        self._round_trips: dict[str, deque[float]] = {}
        self._adjustments: deque[float] = deque([0.0] * _ADJUSTMENT_WINDOW_SIZE, _ADJUSTMENT_WINDOW_SIZE)

    def coordinate_of(self, name: str) -> Coordinate | None:
        return self._others.get(name)

    def forget(self, name: str) -> None:
        self._others.pop(name, None)
        self._round_trips.pop(name, None)

    def observe(self, name: str, other: Coordinate, round_trip: float) -> None:
        """Update the coordinate after a ping of `name` took `round_trip` seconds. Ignore implausible times."""
        if not 0 < round_trip <= _MAX_ROUND_TRIP_SECONDS:
            return
        latencies = self._round_trips.setdefault(name, deque(maxlen=_LATENCY_FILTER_SIZE))
        latencies.append(round_trip)
        self._others[name] = other
        median = sorted(latencies)[len(latencies) // 2]
        filtered = max(median, _ZERO_THRESHOLD)
        self._update_position(other, filtered)
        self._update_adjustment(other, filtered)
        self._apply_gravity()
        if not self.coordinate.is_valid():
            self.coordinate = Coordinate()
            self.resets += 1

    def _update_position(self, other: Coordinate, round_trip: float) -> None:
        own = self.coordinate
        distance = own.distance(other)
        relative_error = abs(distance - round_trip) / round_trip
        weight = own.error / max(own.error + other.error, _ZERO_THRESHOLD)
        error = min(_MAX_ERROR, _CE * weight * relative_error + own.error * (1 - _CE * weight))
        updated = self._apply_force(own, other, _CC * weight * (round_trip - distance))
        self.coordinate = msgspec.structs.replace(updated, error=error)

    def _apply_force(self, own: Coordinate, other: Coordinate, force: float) -> Coordinate:
        direction, distance = self._unit_vector(own.vec, other.vec)
        vec = [position + step * force for position, step in zip(own.vec, direction, strict=True)]
        height = own.height
        if distance > _ZERO_THRESHOLD:
            height = max(_MIN_HEIGHT, (own.height + other.height) * force / distance + own.height)
        return msgspec.structs.replace(own, vec=vec, height=height)

    def _unit_vector(self, vec: Vector, other: Vector) -> tuple[Vector, float]:
        """Return the unit vector that points away from `other`, and the distance.

        If both points coincide, return a random unit vector and zero.
        """
        distance = math.dist(vec, other)
        if distance > _ZERO_THRESHOLD:
            return [(a - b) / distance for a, b in zip(vec, other, strict=True)], distance
        random_vector = [self._rng.uniform(-1, 1) for _ in range(DIMENSIONS)]
        length = math.hypot(*random_vector)
        if length > _ZERO_THRESHOLD:
            return [part / length for part in random_vector], 0.0
        return [1.0] + [0.0] * (DIMENSIONS - 1), 0.0

    def _update_adjustment(self, other: Coordinate, round_trip: float) -> None:
        self._adjustments.append(round_trip - self.coordinate.raw_distance(other))
        adjustment = sum(self._adjustments) / (2 * _ADJUSTMENT_WINDOW_SIZE)
        self.coordinate = msgspec.structs.replace(self.coordinate, adjustment=adjustment)

    def _apply_gravity(self) -> None:
        origin = Coordinate()
        strength = self.coordinate.distance(origin) / _GRAVITY_RHO
        # Multiply instead of using a power, which raises if the result is infinite. The invalid coordinate is then reset.
        self.coordinate = self._apply_force(self.coordinate, origin, -strength * strength)
